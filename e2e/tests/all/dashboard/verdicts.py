"""Checks the dashboard's figures and forms in a browser, while commands change the cluster.

verdicts.rs starts the cluster, and passes a JSON description of it in argv[1].
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

SETTING = json.loads(sys.argv[1])
MOUNT = SETTING["mounts"][0]
expect.set_options(timeout=30_000)


def efc(*args):
    command = [SETTING["efc"], *args, "--json"]
    return json.loads(subprocess.check_output(command, env=os.environ | SETTING["env"]))


def press(page, button):
    with page.expect_navigation():
        page.get_by_role("button", name=button, exact=True).first.click()


def sign_in(browser, role):
    page = browser.new_page(base_url=SETTING["url"], ignore_https_errors=True, viewport={"width": 1280, "height": 900})
    page.goto("/nodes")
    page.locator("[name=token]").fill(efc("token", "create", "--role", role, "--name", "ada")["token"])
    press(page, "Sign in")
    return page


def check_cached_share(page):
    stat = efc("cache", "stat", "dataset://images")
    page.goto("/datasets")
    shown = page.locator("#datasets tbody tr td").nth(2).inner_text()
    share = 100 * stat["cached_bytes"] / stat["bytes"]
    assert abs(float(shown.split("%")[0].split()[-1]) - share) <= 1, (shown, share)
    return share


def cached_share(page):
    efc("warmup", "dataset://images")
    assert check_cached_share(page) == 100
    efc("cache", "evict", "dataset://images")
    assert check_cached_share(page) == 0
    efc("warmup", "dataset://images")
    assert check_cached_share(page) == 100
    os.kill(SETTING["worker_pid"], signal.SIGKILL)
    while len(efc("ring", "show")["members"]) == 3:
        time.sleep(0.2)
    assert 50 < check_cached_share(page) < 100


def nodes(page):
    page.goto("/nodes?q=W3&period=1h")
    expect(page.locator("#workers tbody tr")).to_have_count(1)
    expect(page.locator("#workers td.number").first).to_have_text("100%")
    expect(page.get_by_role("link", name="Workloads")).to_have_attribute("href", "/workloads?period=1h")
    page.goto("/nodes")
    page.screenshot(path=Path(SETTING["screenshots"], "nodes-1280.png"))
    for width in [390, 1280]:
        page.set_viewport_size({"width": width, "height": 900})
        expect(page.get_by_role("button", name="Forget")).to_be_in_viewport(ratio=1)
    questions = []
    page.once("dialog", lambda dialog: (questions.append(dialog.message), dialog.dismiss()))
    page.get_by_role("button", name="Forget").click()
    assert "revokes" in questions[0] and "w1" in questions[0]
    assert len(efc("workers")["workers"]) == 3


def open_mount(page):
    page.goto("/mounts?q=trainer")
    expect(page.locator("tbody tr", has_text=SETTING["mounts"][1])).to_have_count(1)
    page.locator("tbody tr", has_text=MOUNT).get_by_role("link").first.click()
    page.wait_for_load_state()


def limits(page):
    open_mount(page)
    options = page.locator(".options")
    page.get_by_label("Requests/s").fill("500")
    efc("set", MOUNT, "bandwidth=1GiB")
    press(page, "Set limits")
    expect(options).to_contain_text("request_rate=500")
    expect(options).to_contain_text("bandwidth=1GiB")
    expect(page.locator(".banner")).to_have_count(0)

    page.reload()
    page.get_by_label("Bytes/s").fill("")
    press(page, "Set limits")
    expect(options).not_to_contain_text("bandwidth=1GiB")
    page.get_by_label("Requests/s").fill("0.5")
    press(page, "Set limits")
    expect(page.locator("main")).to_contain_text("whole number")


def crash(page):
    os.kill(SETTING["mount_pid"], signal.SIGKILL)
    while not any(event["kind"] == "failover" for event in page.request.get("/events?format=json").json()):
        time.sleep(0.2)
    open_mount(page)
    page.get_by_role("link", name="Log", exact=True).click()
    expect(page.locator("pre")).to_contain_text("mounted")
    expect(page.locator("pre")).to_contain_text("ago, crash:")


def edit(page):
    page.goto("/datasets?id=images")
    page.get_by_label("Keep all of it cached").check()
    efc("dataset", "set", "images", "--ttl", "7d")
    press(page, "Save")
    expect(page.locator("#pins .badge")).to_have_text("cached")
    page.screenshot(path=Path(SETTING["screenshots"], "dataset-1280.png"), full_page=True)
    assert efc("dataset", "show", "images")["cache"] == {"pin": True, "ttl_seconds": 7 * 86400}


def read_only(page):
    page.goto("/nodes")
    expect(page.locator("header")).to_contain_text("Read-only")
    expect(page.locator("#workers tbody tr")).to_have_count(3)
    expect(page.locator("#workers form > button:enabled")).to_have_count(0)


with sync_playwright() as playwright:
    chromium = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
    operator = sign_in(chromium, "admin")
    for step in [cached_share, nodes, limits, crash, edit]:
        step(operator)
    read_only(sign_in(chromium, "read-only"))

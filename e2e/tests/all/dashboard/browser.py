"""Uses the dashboard in a browser, as an operator would.

browser.rs starts the cluster, and passes a JSON description of it in argv[1].
"""

import json
import re
import shutil
import sys
import urllib.request
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright

SETTING = json.loads(sys.argv[1])
TIERS = {"client": "Read-ahead", "local_worker": "Local worker", "remote_worker": "Remote worker", "origin": "Origin"}
expect.set_options(timeout=30_000)


def click(page, name, role="link"):
    page.get_by_role(role, name=name, exact=True).first.click()
    page.wait_for_load_state()


def column(page, title):
    """Returns the exact values in one column of the workloads table, keyed by row name."""
    place = page.locator("#workloads thead th").all_inner_texts().index(title)
    rows = page.locator("#workloads tbody tr").evaluate_all(
        "(rows, i) => rows.map((row) => [row.cells[0].firstChild.textContent, row.cells[i].querySelector('data').value])",
        place,
    )
    return {name: int(value) for name, value in rows}


def first_page(page):
    responses = []
    page.on("response", lambda response: responses.append(response))
    page.goto("/")
    weight = sum(len(response.body()) for response in responses)
    print(f"the first page weighs {weight} bytes")
    assert 0 < weight <= 300_000
    assert all(response.url.startswith(SETTING["url"]) for response in responses)
    expect(page.locator(".health")).to_contain_text("The workers' cache served 33% of the")
    expect(page.locator(".chart canvas")).to_have_count(4)
    page.keyboard.press("Tab")
    expect(page.get_by_text("Skip to the content")).to_be_focused()


def waits(page):
    """Finds the jobs of waits.rs while they are stuck, and then lets their stores answer."""
    for text in ["Saving is slow", "Listings and lookups wait", "Calls wait for leases", "wait for file locks"]:
        expect(page.locator("#alerts")).to_contain_text(text)
    expect(page.locator(".tile", has_text="Pending now").locator(".value")).to_have_text("4 MiB")
    look(page, "stuck-overview")
    click(page, "Workloads")
    expect(page.locator("#workloads tr:not(.total) .badge.warning")).to_have_count(3)
    for title, pod in [("Writes", "saver"), ("Metadata", "lister"), ("Leases", "follower"), ("Locks", "follower")]:
        waited = column(page, title)
        assert max(waited.keys() - {"Total"}, key=waited.get) == f"stuck/{pod}", (title, waited)
    assert column(page, "Written")["stuck/behind"] == 2 << 20
    look(page, "stuck-workloads")
    click(page, "Mounts")
    expect(page.locator("tr", has_text="stuck/behind")).to_contain_text("2 MiB")
    look(page, "stuck-mounts")
    click(page, "slow writes")
    expect(page.locator("tr", has_text="close /save/model")).to_contain_text("still waiting")
    look(page, "stuck-why")
    for store in SETTING["stores"]:
        urllib.request.urlopen(urllib.request.Request(f"{store}/-/fault", method="DELETE")).close()


def workloads(page):
    page.goto("/workloads?namespace=research")
    click(page, "Tiers")
    for tier, title in TIERS.items():
        counted = {pod: tiers[tier]["bytes"] for pod, tiers in SETTING["counters"].items()}
        assert column(page, title) == {**counted, "Total": sum(counted.values())}, (title, counted, column(page, title))

    def assert_sorted(title, direction):
        expect(page.locator(f"[aria-sort={direction}]")).to_have_text(title)
        values = list(column(page, title).values())[:-1]
        assert len(set(values)) > 1 and values == sorted(values, reverse=direction == "descending"), values

    click(page, "Waits")
    assert_sorted("Waited", "descending")
    click(page, "Tiers")
    for direction in ["descending", "ascending"]:
        click(page, "Origin")
        assert_sorted("Origin", direction)

    names = page.locator("#workloads tbody th a")
    page.get_by_role("searchbox").fill("resnet")
    page.keyboard.press("Enter")
    expect(names).to_have_text(["research/resnet-1", "research/resnet-0"])
    click(page, "30d")
    click(page, "research/resnet-0")
    expect(names).to_have_text(["research/resnet-0"])
    assert "period=30d" in page.url


def warm_up(page):
    click(page, "Datasets")
    page.get_by_label("Name").fill("archive")
    page.get_by_label("Source").fill("s3://archive")
    page.get_by_label("Options").fill(f"endpoint={SETTING['endpoint']} request_rate=5")
    page.get_by_label("Credentials").fill("anonymous")
    # The page refreshes during this wait, and must preserve the form's input.
    expect(page.locator("#datasets tr", has_text="speech")).to_contain_text("2,201")
    expect(page.locator("form code")).to_contain_text("efc dataset create archive s3://archive --secret anonymous")
    click(page, "Create", "button")
    click(page, "archive")
    click(page, "Warm up", "button")
    job = page.locator("#jobs tbody tr")
    progress = job.get_by_text(re.compile(r"^[1-9]\d* of 1,000 files$"))
    expect(progress).not_to_have_text(progress.inner_text())
    expect(job).to_contain_text(re.compile(r"running.*iB/s[\d.]+ (s|min)"))
    page.screenshot(path=Path(SETTING["screenshots"], "warm-up.png"), full_page=True)
    click(page, "Cancel", "button")
    expect(job).to_contain_text("cancelled")
    click(page, "archive")
    click(page, "Delete", "button")
    expect(page.locator("#datasets")).not_to_contain_text("archive")


def mount_tools(page):
    click(page, "Mounts")
    click(page, "research/whisper-0")
    click(page, "Live statistics")
    expect(page.locator("pre")).to_contain_text("dataset://speech on")
    click(page, "Log")
    expect(page.locator("pre")).to_contain_text("mounted")
    with page.expect_download() as download:
        click(page, "Debug bundle")
    assert json.loads(download.value.path().read_text())["stats"]["source"] == "dataset://speech"
    page.get_by_label("Bytes/s").fill("1GiB")
    click(page, "Set limits", "button")
    expect(page.locator(".options")).to_contain_text("bandwidth=1GiB")
    expect(page.locator(".options")).not_to_contain_text("request_rate")
    click(page, "Refresh", "button")
    expect(page.locator(".banner")).to_contain_text("has forgotten")
    click(page, "Upgrade to the installed program", "button")
    expect(page.locator("tbody")).to_contain_text("1 in total")
    return page.url


def nodes_and_events(page):
    click(page, "Nodes")
    expect(page.locator("#masters .badge", has_text="follower")).to_have_count(2)
    click(page, "Drain", "button")
    expect(page.locator("#workers")).to_contain_text("drained")
    click(page, "Undrain", "button")
    click(page, "Events")
    for change in ["Created dataset archive", "Started a warm-up", "Cancelled job", "Ordered an upgrade", "Drained"]:
        expect(page.locator("tr", has_text=re.compile(change))).to_contain_text("a visitor on the loopback")


def look(page, name):
    """Checks the page at three widths, and keeps the screenshots."""
    for width in [390, 820, 1440]:
        page.set_viewport_size({"width": width, "height": 900})
        page.screenshot(path=Path(SETTING["screenshots"], f"{name}-{width}.png"), full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, f"{name} overflows at {width}"
    findings = Axe().run(page, options={"resultTypes": ["violations"], "preload": False})
    assert not findings.response["violations"], f"{name}: {findings.generate_report()}"


def looks(page, mount_url):
    """Checks each page in both themes."""
    pages = {name: f"/{name}" for name in ["workloads", "mounts", "datasets", "nodes", "events"]}
    pages |= {"overview": "/?period=5m", "mount": mount_url, "why": "/why?path=dataset://images/big/1g.bin"}
    for theme in ["light", "dark"]:
        for name, url in pages.items():
            page.goto(url)
            red = int(re.findall(r"\d+", page.evaluate("getComputedStyle(document.body).backgroundColor"))[0])
            assert (red > 128) == (theme == "light")
            look(page, f"{name}-{theme}")
        click(page, "Theme", "button")


def note_error(message):
    url = message.location["url"]
    # A dataset's page goes on refreshing itself until the reply to Delete has replaced it.
    is_deleted_page = "status of 404" in message.text and "/datasets?id=archive" in url
    if message.type == "error" and not is_deleted_page:
        errors.append(f"{url}: {message.text}")


with sync_playwright() as playwright:
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
    page = browser.new_page(base_url=SETTING["url"], color_scheme="light")
    errors = []
    page.on("console", note_error)
    page.on("pageerror", lambda error: errors.append(error))
    page.on("dialog", lambda dialog: dialog.accept())
    try:
        first_page(page)
        waits(page)
        workloads(page)
        warm_up(page)
        mount_url = mount_tools(page)
        nodes_and_events(page)
        looks(page, mount_url)
    finally:
        assert not errors, errors

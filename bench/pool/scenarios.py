"""What the cluster is put through. Each row gives a measured value, the ideal and a limit."""

import json, mmap, os, random, re, shutil, signal, subprocess, threading, time
from concurrent.futures import ThreadPoolExecutor

from hosts import EFC, SCENARIOS, TOOLS, Host, KiB, MiB, Store, admin, cluster, each, epoch, quantile, row, scenario, small, start_masters, thread, timed


@scenario
def storm():
    hosts, model, hot = cluster(), Store("model", {"model": 128 * MiB}), Store("hot", {"hot": MiB})

    def sent_during(work):
        before = [h.sent() for h in hosts]
        work()
        return [h.sent() - b for h, b in zip(hosts, before)]

    def load(store): each(lambda h: h.mount(store) and h.read(store, store.files), hosts)

    def direct(host):
        file, buffer = os.open(host.path(hot, "hot"), os.O_RDONLY | os.O_DIRECT), mmap.mmap(-1, MiB)
        for _ in range(50): assert os.preadv(file, [buffer], 0) == MiB
        os.close(file)
    row("5 hosts read a cold 128 MiB model: store bytes / size", model.fetched(lambda: load(model)), 1, 1.05)
    row("again, warm: store bytes / size", model.fetched(lambda: load(model)), 0, 0.01)
    sent = sent_during(lambda: load(model))
    row("again: bytes sent by the busiest host / mean", max(sent) * 5 / sum(sent), 1)
    load(hot)
    sent = sent_during(lambda: each(direct, hosts))
    row("5 hosts read a 1 MiB file 50 times (O_DIRECT): MiB sent by the busiest host", max(sent) / MiB, 4, 20)
    row("the same: MiB sent by all other hosts", (sum(sent) - max(sent)) / MiB, 0)
    sent = sent_during(lambda: [load(hot) for _ in range(5)])
    row("the same file, 5 fresh mounts on each host: MiB sent by the busiest host", max(sent) / MiB, 0, 5)


@scenario
def reread():
    (reader, *_), data = cluster(), Store("data", {"model": 64 * MiB, **small(640)})
    for number in (1, 2, 3):
        reader.mount(data)
        before = reader.received()
        epoch([reader], data)
        share = (reader.received() - before) / sum(data.files.values())
        if number > 1: row(f"epoch {number}, data fits in the host's own worker: bytes received / size", share, 0, 0.1 if number == 3 else None)


@scenario
def ring():
    hosts, data = cluster("--cache-memory 128MiB --cache-dir disk:256MiB"), Store("data", small(1000))
    extra = Host("n5")
    hosts[0].mount(data)

    def after(what, change, ideal=0, most=0.03):
        row(f"{what}: store bytes / size", data.fetched(lambda: (change(), time.sleep(2), epoch(hosts[:1], data))), ideal, most)
    epoch(hosts[:1], data)
    after("no change (control)", lambda: None)
    time.sleep(6)  # Lets the disk tiers catch up.
    after("restart all while nobody reads (SIGUSR2, disk)", lambda: [(h.stop_worker(signal.SIGUSR2), h.start_worker()) for h in hosts])
    after("add a 6th worker", lambda: extra.start_worker(hosts[0].options))
    after("SIGTERM to 1 of 6", lambda: hosts[4].stop_worker(signal.SIGTERM))
    after("`efc workers drain` 1 of 5, which keeps running", lambda: admin("workers drain n3"))
    after("SIGKILL to 1 of 4", lambda: hosts[2].stop_worker(signal.SIGKILL), 0.25, 0.33)


def rolling(tiers, how):
    hosts, data, done = cluster(tiers), Store("data", small(1000)), threading.Event()
    hosts[0].mount(data)
    epoch(hosts[:1], data)
    time.sleep(6)  # Lets the disk tiers catch up.

    def restart(_):
        for host in hosts:
            host.stop_worker(how)
            time.sleep(3)
            host.start_worker()
            time.sleep(3)
        done.set()

    def job(_):
        while not done.wait(0.5): epoch(hosts[:1], data)
        epoch(hosts[:1], data)
    row(f"restart all under load ({how.name}, {'disk' if 'disk' in tiers else 'memory only'}, 3 s down): store bytes / size",
        data.fetched(lambda: each(lambda f: f(0), [restart, job])), 0, 0.1)


SCENARIOS["upgrade"] = lambda: rolling("--cache-memory 128MiB --cache-dir disk:256MiB", signal.SIGUSR2)
SCENARIOS["restart"] = lambda: rolling("--cache-memory 128MiB", signal.SIGTERM)


def gray(what, fault):
    """Four hosts read warm small files for 30 s after `fault` hits the fifth."""
    (*hosts, victim), data = cluster(), Store("data", small(1000))
    each(lambda h: h.mount(data), hosts)
    epoch(hosts, data)

    def reads(seconds):
        end = time.monotonic() + seconds
        names = lambda: iter(lambda: time.monotonic() < end and random.choice(list(data.files)), False)
        return sum(each(lambda h: h.read(data, names(), pause=0.02), hosts), [])
    healthy = reads(5)
    thread(fault, victim)
    first, second = reads(15), reads(15)
    row("healthy (control): p99 of a 100 KiB read, ms", quantile(healthy, 0.99) * 1e3, "")
    row(f"{what}: p50, ms", quantile(first + second, 0.5) * 1e3, "")
    row(f"{what}: p99, ms", quantile(first + second, 0.99) * 1e3, 25, 250)
    row(f"{what}: longest read, ms", max(first + second) * 1e3, 100, 1000)
    row(f"{what}: reads in seconds 15 to 30 / healthy", len(second) / 3 / len(healthy), 1, least=0.7)
    row(f"{what}: `efc workers` still calls it live", int(bool(re.search(r"n4 +live", admin("workers")))), 0)


def stutter(host):
    while True:
        for how, seconds in ((signal.SIGSTOP, 0.95), (signal.SIGCONT, 0.05)):
            host.worker.send_signal(how)
            time.sleep(seconds)


SCENARIOS["frozen"] = lambda: gray("one worker is stopped", lambda h: h.worker.send_signal(signal.SIGSTOP))
SCENARIOS["blackhole"] = lambda: gray("one worker's data port drops packets", lambda h: h.cut("tcp dport 7100"))
SCENARIOS["stutter"] = lambda: gray("one worker runs 50 ms in each second", stutter)


@scenario
def slowlink():
    (*hosts, victim), model = cluster(), Store("model", {"model": 128 * MiB})
    for host in hosts + [victim]: host.limit(400)

    def load():
        each(lambda h: h.mount(model), hosts)
        return timed(each, lambda h: h.read(model, model.files), hosts)
    _, healthy = load(), load()
    row("400 Mbit/s links (control): seconds for 4 hosts to read a warm model", healthy, "")
    victim.limit(20)
    for attempt in ("first", "second"): row(f"one link is 20 times slower: {attempt} load / healthy", load() / healthy, 1.25, 3)


@scenario
def perflow():
    limit_mb, size = 10, 1024 * MiB
    cluster(count=0)
    worker, reader, model = Host("n0"), Host("reader"), Store("model", {"model": size})
    subprocess.Popen(worker.enter(f"exec {TOOLS}/efc-lag 7200 7100 0 --listen {worker.ip} --download-mb {limit_mb}"))
    worker.start("worker", f"--listen 0.0.0.0:7100 --advertise {worker.ip}:7200 --cache-memory 1200MiB")
    assert worker.worker.stdout.readline(), "the worker did not start"
    admin("warmup dataset://model")
    reader.mount(model)
    (seconds,) = reader.read(model, ["model"])
    row(f"each connection carries {limit_mb} MB/s: one reader's rate from one worker / that", size / seconds / 1e6 / limit_mb, 24, least=12)


@scenario
def streams():
    # On each side, one task does all the TLS of a connection. Its share of the bytes therefore bounds its CPU time.
    cluster(workers="--cache-memory 1200MiB", count=1)
    reader = Host("reader")
    shards = Store("shards", {f"shard{n:02}": 64 * MiB for n in range(16)})
    admin("warmup dataset://shards")
    reader.mount(shards)
    each(lambda name: reader.read(shards, [name]), list(shards.files))
    reader.run("ss -Htni state established dport = :7100")
    received = [int(count) for count in re.findall(r"bytes_received:(\d+)", reader.output)]
    total = sum(shards.files.values())
    assert sum(received) >= total, "a connection has closed before its bytes were counted"
    row("16 streams from one worker: percent of the bytes on the busiest connection", 100 * max(received) / total, "", 25)


@scenario
def zones():
    cluster(count=0)
    zones = {zone: [Host(f"{zone}{n}") for n in range(2)] for zone in "abc"}
    hosts = sum(zones.values(), [])
    each(lambda h: h.start_worker(f"--cache-memory 128MiB --zone {h.name[0]}"), hosts)
    data = Store("data", {"model": 32 * MiB, **small(300)})
    expected = {name: name.encode().ljust(size, b"\0") for name, size in data.files.items()}
    for host in hosts:
        others = ", ".join(other.ip for other in hosts if other.name[0] != host.name[0])
        host.run(f"nft add table ip far; nft add chain ip far in '{{type filter hook input priority 0;}}'; "
                 f"nft add rule ip far in ip saddr '{{ {others} }}' counter")

    def crossed():
        each(lambda h: h.run("nft list table ip far"), hosts)
        return sum(int(re.search(r"bytes (\d+)", h.output)[1]) for h in hosts)

    def wrong_files(host):
        wrong = 0
        for name, content in expected.items():
            with open(host.path(data, name), "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                wrong += file.read() != content
        return wrong

    def read_everywhere(what, fetches=None, crosses_most=None):
        wrong, before = [], crossed()
        fetched = data.fetched(lambda: wrong.extend(each(wrong_files, hosts)))
        row(f"{what}: files with wrong bytes", sum(wrong), 0, 0)
        row(f"{what}: store bytes / size", fetched, "" if fetches is None else fetches, None if fetches is None else fetches + 0.05)
        row(f"{what}: KiB between zones, with listings and handshakes", (crossed() - before) / KiB, "", crosses_most)

    # The smallest file has 100 KiB, and all hosts together read 370 MiB.
    each(lambda h: h.mount(data), hosts)
    read_everywhere("first epoch", 3, 1024)
    read_everywhere("second epoch", 0, 99)
    for host in zones["a"]: host.stop_worker(signal.SIGKILL)
    read_everywhere("zone a's workers are killed")
    while re.search(r"^a\d ", admin("ring show"), re.M): time.sleep(1)
    time.sleep(1)
    read_everywhere("they have left the ring", 0)
    each(lambda h: h.start_worker(), zones["a"])
    time.sleep(3)
    read_everywhere("they are back", 1, 99)
    read_everywhere("the next epoch", 0, 99)


@scenario
def tail():
    (reader, *_), seconds = cluster(), {}
    for name, slow_every in (("even", 0), ("uneven", 50)):
        data = Store(name, {"big/model": 512 * MiB, **small(500)}, slow_every)
        reader.mount(data)
        seconds[name] = reader.read(data, ["big/model"]), reader.read(data, list(data.files)[1:])
    for i, what in enumerate(("a cold 512 MiB file", "500 cold small files in order")):
        row(f"even store (control): seconds for {what}", sum(seconds["even"][i]), "")
        row(f"2% of answers take 3 s: seconds for {what}", sum(seconds["uneven"][i]), "", round(sum(seconds["even"][i]) * 1.5 + 1, 1))
    row("2% of answers take 3 s: longest read of a small file, ms", max(seconds["uneven"][1]) * 1e3, 100, 1000)


def neighbour(tiers):
    """On a busy machine, a mount may avoid a worker as slow. The other one then fetches its share, which counts as misses."""
    hosts, hot, scan = cluster(tiers, count=2), Store("hot", small(400, 256 * KiB)), Store("scan", small(96, 16 * MiB))
    each(lambda h: h.mount(hot) and h.mount(scan), hosts)
    for host in hosts: host.limit(400)
    for _ in range(3): epoch(hosts, hot)
    calm, busy = hosts[0].read(hot, hot.files), []
    job = ThreadPoolExecutor().submit(epoch, hosts, scan, 1)
    names = iter(lambda: not job.done() and random.choice(list(hot.files)), False)
    missed = hot.fetched(lambda: busy.extend(hosts[0].read(hot, names, pause=0.01)), 256 * KiB) / len(busy)
    row("hit rate of a hot set (20% of the pool) during a scan of 3 times the pool", 1 - missed, 1, least=0.95)
    row("its hit rate after the scan", 1 - hot.fetched(lambda: epoch(hosts, hot)), 1, least=0.95)
    row("its p99 before the scan (control), ms", quantile(calm, 0.99) * 1e3, "")
    row("its p99 during the scan, ms", quantile(busy, 0.99) * 1e3, "")


SCENARIOS["scan"] = lambda: neighbour("--cache-memory 256MiB")
SCENARIOS["scandisk"] = lambda: neighbour("--cache-memory 64MiB --cache-dir disk:256MiB")


@scenario
def fullpool():
    hosts = cluster(count=2)
    old, warm, new = (Store(name, small(count, 16 * MiB)) for name, count in (("old", 36), ("warm", 8), ("new", 16)))
    each(lambda h: h.mount(old) and h.mount(warm) and h.mount(new), hosts)
    for number in (1, 2, 3): epoch(hosts, old, number)
    each(lambda h: h.run(f"{EFC} umount /run/old"), hosts)
    admin("warmup dataset://warm")
    row("a finished job's data fills the pool: hit rate after `efc warmup` of 25%", 1 - warm.fetched(lambda: epoch(hosts, warm)), 1, least=0.95)
    admin("dataset delete old --yes")
    epoch(hosts, new, 1)
    for number in (2, 3, 4):
        row(f"that dataset is deleted; a new job (50% of the pool): hit rate in epoch {number}",
            1 - new.fetched(lambda: epoch(hosts, new, number)), 1, least=0.9)


@scenario
def overflow():
    hosts, data = cluster("--cache-memory 26MiB"), Store("data", small(2000))
    each(lambda h: h.mount(data), hosts)
    for number in (1, 2, 3, 4):
        share = data.fetched(lambda: epoch(hosts, data, number))
        if number == 1: row("100 KiB files, 1.5 times the pool, shuffled: store bytes / size in epoch 1", share, 1, 1.1)
        else: row(f"hit rate in epoch {number}", 1 - share, 0.67, least=0.55)


@scenario
def checkpoint():
    (writer, *readers), out = cluster(), Store("out")
    each(lambda h: h.mount(out, "rw"), [writer] + readers)
    writer.run("head -c 128M /dev/urandom > /run/out/model", 300)
    row("one host writes 128 MiB, 4 others read it: store bytes / size",
        out.fetched(lambda: each(lambda h: h.read(out, ["model"]), readers), 128 * MiB), 0, 0.05)


@scenario
def writeback():
    (writer, reader), out = cluster(count=2), Store("out")
    writer.mount(out, "rw,writeback")
    reader.mount(out, "rw")
    writer.limit(10)
    writer.run("cd /run/out; head -c 1M /dev/urandom | dd of=synced conv=fsync; head -c 24M /dev/urandom > shard; echo > DONE; sleep 4")
    writer.destroy()
    row("the writer's host dies: seconds until another host can list the directory", timed(reader.run, "find /run/out -type f -size +0"), 10, 15)
    row("files lost after fsync", int("synced" not in reader.output), 0, 0)
    row("a marker is visible, but the file closed before it is empty or missing", int("DONE" in reader.output and "shard" not in reader.output), 0, 0)


@scenario
def replicas():
    (writer, reader, *_), out = cluster("--cache-memory 64MiB --cache-dir disk:512MiB", count=4), Store("out")
    writer.mount(out, "rw,writeback,write_replicas=2")
    reader.mount(out, "rw")
    writer.run(f"nft add table ip slow; nft add chain ip slow out '{{type filter hook output priority 0;}}'; "
               f"nft add rule ip slow out tcp dport {out.port} limit rate over 1 mbytes/second drop")
    writer.run("head -c 24M /dev/urandom > shard; cksum < shard")
    expected = writer.output
    row("seconds to write and close 24 MiB, if the store takes 1 MB/s", timed(writer.run, "cp shard /run/out; echo > /run/out/DONE"), "", 5)
    writer.destroy()
    row("the writer's host dies: seconds until another host has read the file", timed(reader.run, "cat /run/out/DONE > /dev/null && cksum < /run/out/shard"), 11, 20)
    row("the file differs", int(reader.output != expected), 0, 0)


@scenario
def reserve():
    hosts, kept, scan = cluster("--cache-memory 64MiB", count=2), Store("kept", small(320, 256 * KiB)), Store("scan", small(96, 4 * MiB))
    admin("share set kept --reserve 88MiB")
    each(lambda h: h.mount(kept) and h.mount(scan), hosts)
    epoch(hosts, kept)
    before = 1 - kept.fetched(lambda: epoch(hosts, kept, 1))
    for number in (1, 2, 3): epoch(hosts, scan, number)
    row("hit rate of a reserved set (62% of the pool) after 3 scans of 3 times the pool", 1 - kept.fetched(lambda: epoch(hosts, kept, 2)), 1, least=round(before * 0.9, 2))


@scenario
def smallfiles():
    hosts, data, tiny = cluster(), Store("data", small(500)), Store("tiny", small(500, 4 * KiB))
    near, far = Host("near", 0.001), Host("far", 0.020)
    for store in (data, tiny): hosts[0].mount(store) and epoch(hosts[:1], store)

    def median(reader, store, files):
        reader.mount(store)
        reader.run(f"ls /run/{store.name}/d0")
        return quantile(reader.read(store, files), 0.5)
    for order, files, ideal in (("in order", list(data.files), 0), ("shuffled", random.sample(list(data.files), 500), 1)):
        row(f"one reader, warm 100 KiB files {order}, workers 1 ms away: p50, ms", median(near, data, files) * 1e3, "")
        row(f"round trips per file {order} (4 KiB files, 20 ms away)", median(far, tiny, files) / 0.020, ideal, ideal + 0.5)


@scenario
def masters():
    (ro, strict, ttl, crash, late), data, out = cluster(masters=3), Store("data", small(200)), Store("out")
    for host, store, options in ((ro, data, "ro"), (crash, data, "ro"), (strict, out, "rw"), (ttl, out, "rw,consistency=ttl=5")): host.mount(store, options)
    strict.run("echo > /run/out/old; cat /run/out/old")
    epoch([ro], data)

    def works(what, result, ideal=1): row(f"{what} works (1 = yes)", int(result), ideal, least=ideal or None)
    def stop(): each(lambda m: (m.master.kill(), m.master.wait()), cluster.masters)
    stop()
    end = time.monotonic() + 120
    time.sleep(12)
    row("no masters: a read-only mount rereads: store bytes / size", data.fetched(lambda: epoch([ro], data)), 0, 0.01)
    works("no masters: a write with consistency=ttl", ttl.run("echo > /run/out/a", 15, False))
    works("no masters: a read on a strict mount", strict.run("cat /run/out/old", 15, False), 0)
    works("no masters: a new read-only mount", late.mount(data, check=False), 0)
    crash.run(f"kill -9 $({EFC} stats /run/data | sed -n 's/.*(pid \\([0-9]*\\),.*/\\1/p')")
    works("no masters: a read-only mount whose process crashed", crash.run("cat /run/data/d0/f00001", 30, False))
    time.sleep(max(0, end - time.monotonic()))
    start_masters(cluster.masters)
    row("they return after 120 s: seconds until a strict write succeeds", timed(strict.run, "echo > /run/out/b"), 1, 12)
    stop()
    for master in cluster.masters: shutil.rmtree(f"{master.dir}/state")
    time.sleep(12)
    start_masters(cluster.masters)
    row("all their disks are lost: seconds until a strict write succeeds", timed(strict.run, "echo > /run/out/c"), 10, 30)
    row("datasets that the operator must create again", 2 - len(json.loads(admin("dataset list --json"))["datasets"]), "")
    data.create()
    time.sleep(10)  # Lets all workers register again.
    row("then a new mount reads: store bytes / size", data.fetched(lambda: late.mount(data) and epoch([late], data)), 0, 0.01)

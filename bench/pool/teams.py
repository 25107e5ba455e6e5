"""One team misbehaves, and another team's job must keep half of its rate (decision 0063)."""

import http.client, http.server, itertools, json, os, re, select, socket, struct, subprocess, threading, time

from hosts import EFC, HUB, MiB, Host, Store, admin, background, cluster, each, row, scenario, sh, small, thread
from security import attachment, connect, exchange

JOB_SECONDS = 5
# Half of what the chart allows a master, and a worker beside its cache.
GROWTH_MIB_MAX = 512
ANNOUNCE = 0x4000EFC0


def memory_mib(process, field):
    with open(f"/proc/{process.pid}/status") as status:
        return int(re.search(rf"{field}:\s*(\d+)", status.read())[1]) / 1024


def steps_done(step, prepare=lambda: None):
    """Returns how often `step` finishes within JOB_SECONDS, which include `prepare`. A step that hangs counts as none."""
    done = []
    end = time.monotonic() + JOB_SECONDS

    def work():
        prepare()
        while time.monotonic() < end:
            step()
            done.append(time.monotonic())
    job = threading.Thread(target=work, daemon=True)
    job.start()
    job.join(JOB_SECONDS + 10)
    return sum(at < end for at in done)


def compare(what, job, disturb, server=None):
    """Runs `job` alone, and again after `disturb` has begun. Also reports the growth of the process `server`."""
    alone = job()
    before = server and memory_mib(server, "VmRSS")
    disturb()
    row(f"{what}: the other job's rate / alone", job() / alone, 1, least=0.5)
    if server:
        row(f"{what}: growth of the server, MiB", memory_mib(server, "VmHWM") - before, 0, GROWTH_MIB_MAX)


def healthy_store(): return Store("data", small(4000, 4096))


def reading_job(host, data):
    """Returns a job that mounts `data` and reads cold files. It needs the master, the worker and the store."""
    names = iter(data.files)
    return lambda: steps_done(lambda: host.read(data, [next(names)]), lambda: host.mount(data, "ro,prefetch=off"))


def tenant(store):
    sh(f"{EFC} pki issue tenant team --read {store.name} --authority authority --to team")


def ignoring_refusals(work):
    def attempt(*args):
        try: work(*args)
        except (OSError, struct.error): pass
    return attempt


@scenario
def silent():
    (host,) = cluster(count=1)
    store = Store("silent")
    nodes = [Host(f"r{i}") for i in range(4)]
    host.mount(store, "rw")
    host.run("cd /run/silent; seq 400 | xargs -P 16 -I @ sh -c 'echo @ >@'", 200)

    def disturb():
        host.run(f"{EFC} umount /run/silent")
        admin("cache evict dataset://silent")
        each(lambda node: node.mount(store), nodes)
        store.control("fault", {"op": "get", "action": "latency", "ms": 600_000})
        for file in range(1, 401):
            thread(ignoring_refusals(nodes[file % 4].read), store, [str(file)])
        time.sleep(3)
    compare("400 reads of a bucket that does not answer", reading_job(host, healthy_store()), disturb, host.worker)


def leave_calls_unfinished(master):
    command = (f"curl -sk --http2-prior-knowledge --noproxy * --cert team/tls.crt --key team/tls.key -H content-type:application/grpc "
               f"-X POST -T - https://{master.ip}:7480/efc.control.Cluster/GetRing")
    calls = [subprocess.Popen(command.split(), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) for _ in range(100)]
    for curl in calls:
        thread(ignoring_refusals(curl.stdin.write), struct.pack(">BI", 0, 4_000_001) + bytes(4_000_000))
    time.sleep(6)
    assert master.received() > 8 * MiB, "the calls have not reached the master"
    leave_calls_unfinished.kept_open = calls


class EndlessHub(http.server.BaseHTTPRequestHandler):
    """A Hugging Face Hub whose folders have listings of 60 MiB, which never end."""
    COMMIT = "1" * 40

    def log_message(self, *_): pass

    @ignoring_refusals
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        if "/revision/" in self.path:
            self.wfile.write(json.dumps({"sha": self.COMMIT, "lastModified": "2025-01-01T00:00:00.000Z"}).encode())
        elif self.path.endswith(self.COMMIT):
            self.wfile.write(json.dumps([{"type": "directory", "path": f"d{i}", "oid": "", "size": 0} for i in range(12)]).encode())
        else:
            self.wfile.write(b" " * 60 * MiB)
            time.sleep(600)


def list_endless_folders(node):
    options = f"master={os.environ['EFC_MASTER']},pki={node.dir}/client,endpoint=http://{HUB}:9200"
    node.run(f"mkdir /run/hub; {EFC} mount hf://org/model /run/hub --log-file {node.dir}/hub.log -o {options}")
    for folder in range(12):
        thread(ignoring_refusals(os.listdir), f"/proc/{node.pid}/root/run/hub/d{folder}")
    time.sleep(4)


def send_gateway(host, method, path, body=None):
    link = http.client.HTTPConnection(host.ip, 7490, timeout=30)
    link.request(method, path, body)
    return link.getresponse().status


def send_long_tags(host):
    tags = b"<Tagging><TagSet>" + b"<Tag/>" * 3_000_000 + b"</TagSet></Tagging>"

    def repeat():
        while True:
            ignoring_refusals(send_gateway)(host, "PUT", "/own/f?tagging", tags)
            time.sleep(0.5)
    for _ in range(4):
        thread(repeat)


@scenario
def hoarding():
    (host,) = cluster(count=1)
    background(http.server.ThreadingHTTPServer((HUB, 9200), EndlessHub).serve_forever)
    master = cluster.masters[0]
    job = reading_job(host, healthy_store())
    tenant(Store("own"))
    compare("100 unfinished calls to the master", job, lambda: leave_calls_unfinished(master), master.master)
    compare("12 endless listings", job, lambda: list_endless_folders(Host("pod")), host.worker)

    options = f"master={os.environ['EFC_MASTER']},pki={host.dir}/client,staging={host.dir}/staging,rw"
    command = f"exec {EFC} gateway --listen 0.0.0.0:7490 --anonymous --no-tls --log-file gateway.log -o {options}"
    gateway = subprocess.Popen(host.enter(command), stdout=subprocess.PIPE)
    gateway.stdout.readline()

    def upload(): assert send_gateway(host, "PUT", "/own/f", b"text") == 200
    upload()
    compare("lists of tags of 18 MB", lambda: steps_done(upload), lambda: send_long_tags(host), gateway)


def keep_idle_connections(address):
    links = []
    while True:
        while len(links) < 150:
            links.append(socket.create_connection(address))
        time.sleep(0.05)
        for closed in select.select(links, [], [])[0]:
            links.remove(closed)
            closed.close()


@scenario
def crowding():
    (host,) = cluster(count=1)
    data = healthy_store()
    job = reading_job(host, data)
    own = Store("own")
    tenant(own)
    links = []

    def attach_many():
        link = connect(host, "team")
        links.append(link)
        exchange(link, 1, {1: 1})
        for slot in range(64):
            exchange(link, 2, attachment(own, "", key=f"key{len(links)}-{slot}", slot=slot))

    def attach_all():
        for _ in range(66):
            ignoring_refusals(attach_many)()
    compare("4,224 attached sources", job, attach_all, host.worker)
    again = data.fetched(lambda: host.read(data, ["d0/f00000"]), 4096)
    row("4,224 attached sources: a new mount fetches a cached file again", again, 0, 0)

    def idle():
        thread(keep_idle_connections, (cluster.masters[0].ip, 7480))
        thread(keep_idle_connections, (host.ip, 7100))
        time.sleep(1)
    compare("150 idle connections", job, idle, cluster.masters[0].master)


def as_user(uid, script):
    return f"cd /run/out; exec setpriv --reuid {uid} --regid {uid} --clear-groups {script}"


@scenario
def onemount():
    (host,) = cluster(count=1)
    out = Store("out")
    host.mount(out, "rw,writeback")
    host.run("cd /run/out; mkdir -m 777 red blue maze maze/d; echo text >blue/f; sync .")
    numbers = itertools.count()

    def save(): host.run(as_user(1001, f"dd if=blue/f of=blue/{next(numbers)} conv=fsync"))

    def announce_maze():
        for link in range(1, 8):
            os.symlink("d/../" * 200 + str(link + 1), host.path(out, f"maze/{link}"))
        script = (f"import fcntl, os, time; paths = b'1\\n' * 150\n"
                  f"for _ in range(60): fcntl.ioctl(os.open('maze', 0), {ANNOUNCE} | len(paths) << 16, bytearray(paths))\n"
                  f"print(flush=True); time.sleep(600)")
        announcer = subprocess.Popen(host.enter(as_user(1000, f'/usr/bin/python3 -c "{script}"')), stdout=subprocess.PIPE)
        assert announcer.stdout.readline(), "the announcements have failed"
    compare("paths through long links", lambda: steps_done(save), announce_maze)

    def write_refused_file():
        out.control("fault", {"op": "put", "key_prefix": "red/", "action": "status", "status": 403, "code": "AccessDenied"})
        host.run(as_user(1000, "dd if=/dev/zero of=red/large bs=1M count=2"))
    compare("a refused file", lambda: steps_done(save), write_refused_file)


@scenario
def keys():
    hosts = cluster(count=4)
    identities = " ".join(f"--identity {host.name}:secret:token-of-{host.name}" for host in hosts)
    store = Store("role", options=f"--identity efckey:efcsecret {identities}")
    hosts[0].mount(store, "rw")
    hosts[0].run("cd /run/role; mkdir d; for i in $(seq 40); do head -c 200000 /dev/urandom >d/$i; done")
    hosts[0].run(f"{EFC} umount /run/role")
    admin("cache evict dataset://role")

    def read(host):
        key = f"AWS_ACCESS_KEY_ID={host.name} AWS_SECRET_ACCESS_KEY=secret AWS_SESSION_TOKEN=token-of-{host.name}"
        options = f"master={os.environ['EFC_MASTER']},pki={host.dir}/client,endpoint=http://{HUB}:{store.port}"
        host.run(f"mkdir /run/own; {key} {EFC} mount s3://role /run/own --log-file {host.dir}/own.log -o {options}; cat /run/own/d/* >/dev/null")
    fetched = store.fetched(lambda: each(read, hosts), 40 * 200_000)
    row("four hosts with different temporary keys: fetched / the data", fetched, 1, 1.05, 0.99)

"""Tries what a tenant, another user and a removed worker must not be able to do."""

import ctypes, json, os, re, signal, socket, ssl, struct, time

from hosts import EFC, HUB, Host, Store, admin, cluster, each, row, scenario, sh


def crc32c(data, crc=0xFFFFFFFF):
    for byte in data:
        crc ^= byte
        for _ in range(8): crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def varint(n): return bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varint(n >> 7)


def connect(host, certificate):
    """Returns a file that is connected to a worker: with `certificate`, or else over the loopback."""
    link = socket.create_connection((host.ip if certificate else "127.0.0.1", 7100), 15)
    if certificate:
        tls = ssl.create_default_context(cafile=f"{certificate}/ca.crt")
        tls.load_cert_chain(f"{certificate}/tls.crt", f"{certificate}/tls.key")
        link = tls.wrap_socket(link, server_hostname="worker.efc.internal")
    return link.makefile("rwb")


def exchange(link, kind, fields):
    """Sends one frame (docs/reference/formats.md), and returns the reply."""
    meta = b"".join(varint(n << 3) + varint(v) if type(v) is int else varint(n << 3 | 2) + varint(len(v)) + v for n, v in fields.items())
    head = struct.pack("<4sBBHQIII", b"EFC1", 1, kind, 0, 1, 9000, len(meta), 0)
    link.write(head + struct.pack("<I", crc32c(meta) ^ (crc32c(head) << 1 | crc32c(head) >> 31) & 0xFFFFFFFF) + meta)
    link.flush()
    return link.read(sum(struct.unpack("<II", link.read(32)[20:28])))


def attachment(store, prefix, secret="env", key="wrong", slot=1):
    """Returns the fields that attach a prefix of `store`, with a key that the store does not know."""
    url = f"http://{HUB}:{store.port}"
    spec = dict(kind="s3", endpoint=url, bucket=store.name, path=prefix, secret=secret, options={"endpoint": url})
    keys = json.dumps({"id": key, "secret": "wrong"}) if secret == "env" else ""
    return {1: slot, 2: json.dumps(spec).encode(), 3: keys.encode()}


def ask(host, certificate, store, prefix, secret, requests):
    """Sends requests straight to a worker: with `certificate`, or else as `nobody` over the host's loopback. Returns
    the last reply."""
    def talk(_):
        if not certificate:  # Both calls affect only this thread.
            assert ctypes.CDLL(None).setns(os.open(f"/proc/{host.pid}/ns/net", 0), 0) == 0
            ctypes.CDLL(None).setfsuid(65534)
        link = connect(host, certificate)
        for kind, fields in [(1, {1: 1}), (2, attachment(store, prefix, secret)), *requests]:
            reply = exchange(link, kind, fields)
        return reply
    try: return each(talk, [0])[0]
    except (OSError, struct.error): return b""


@scenario
def security():
    (host,), out = cluster(count=1), Store("out")
    host.mount(out, "rw")
    host.run("cd /run/out; mkdir a b; for f in a/f b/f b/cold; do echo secret > $f; done; chmod 600 b/*; mkdir -m 700 /run/keys; "
             "cd /run/keys; printf efckey > access-key-id; printf efcsecret > access-key-secret")
    host.mount(out)
    host.run("cat /run/out/a/f /run/out/b/f")
    admin(f"dataset create a s3://out/a -o endpoint=http://{HUB}:{out.port}")
    sh(f"{EFC} pki issue tenant team --read a --authority authority --to team")
    listing = ask(host, f"{host.dir}/client", out, "", "env", [(7, {1: 1, 2: b"b/", 3: 1 << 30})])
    version = re.search(rb"\x03b/f\x12(.)(.*)", listing, re.S)

    def allowed(what, result, ideal=0): row(f"allowed: {what}", int(result), ideal, ideal, ideal or None)

    def reads(certificate, prefix, key, secret="env"):  # All three files have the same content, and so the same ETag.
        return b"secret\n" in ask(host, certificate, out, prefix, secret, [(4, {1: 1, 2: key, 3: version[2][:version[1][0]], 4: 7, 6: 7})])
    allowed("a tenant reads its own dataset from a worker (control)", reads("team", "a/", b"a/f"), 1)
    allowed("a tenant reads another prefix of the bucket", reads("team", "a/", b"b/f") or reads("team", "b/", b"b/f"))
    allowed("`nobody` opens the worker's socket or descriptors", host.run(
        f"setpriv --reuid 65534 --clear-groups sh -c 'test -w /run/worker.sock || ls /proc/{host.worker.pid}/fd'", check=False))
    allowed("`nobody` reads a cached 0600 file through the worker's port", reads(None, "", b"b/f"))
    allowed("`nobody` reads an uncached file with root's key directory", reads(None, "", b"b/cold", "dir:/run/keys"))
    ask(host, "team", out, "a/", "env", [(9, {1: 2, 2: 1, 3: b"a/f", 4: version[2][:version[1][0]], 5: 7})])
    allowed("a read-only tenant pins data", not re.search(r"memory.* 0 B$", admin("cache stat"), re.M))
    gone, rogue = Host("gone"), Host("rogue")
    gone.start_worker("--cache-memory 64MiB")
    gone.stop_worker(signal.SIGTERM)
    admin("workers forget gone")
    allowed("a forgotten worker renews its certificate", gone.run(f"{EFC} token renew worker", check=False))
    token = re.search(r"efc1:\S+", admin("token create --role worker --for 1h"))[0]
    allowed("one join token is used twice", rogue.run(f"for n in n8 n9; do rm -r worker; EFC_TOKEN={token} {EFC} token use $n --to worker || exit; done", check=False))
    for worker, options in ((gone, ""), (rogue, "--id n0")): worker.start("worker", f"--listen 0.0.0.0:7100 --advertise {worker.ip} {options}")
    time.sleep(4)
    workers = admin("workers")
    allowed("the forgotten worker joins again", f"{gone.ip}:" in workers)
    allowed("a certificate for n9 replaces the running worker n0", f"{rogue.ip}:" in workers)

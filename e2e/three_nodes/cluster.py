"""Runs a real Kubernetes with three nodes on one machine.

The control plane, DNS and MinIO listen on 10.88.0.1. Each node has its own network, processes,
mounts and cgroups, so a test can cut its power. The test itself is process 1 of a namespace around
all of them, so nothing is visible outside, and nothing outlives it.

There is no kube-proxy and no StorageClass. Headless Services work.
"""

import contextlib
import functools
import hashlib
import http.server
import io
import json
import math
import os
import pathlib
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import threading
import time

HERE = pathlib.Path(__file__).resolve().parent
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache") / "efc"
TOOLS = CACHE / "tools/kubernetes"
# The nodes replace /var and /run, and their images need a file system that overlayfs accepts.
STATE = CACHE / "three-nodes"
NODES = ["n1", "n2", "n3"]
HIERARCHIES = "blkio cpu cpuacct cpuset devices freezer memory pids systemd".split()
STORE = "http://10.88.0.1:9000"
ALIBABA_NAS = "fs1.cn-hangzhou.nas.aliyuncs.com"
STORE_ROOT = ("rootkey", "rootsecret")
ISSUER = "http://10.88.0.1:9001"


def run(*command, stdin=None, timeout=120):
    """Returns the output of a command, which must succeed."""
    done = subprocess.run([str(word) for word in command], input=stdin, capture_output=True, text=True, timeout=timeout)
    assert done.returncode == 0, f"{' '.join(map(str, command))}: {done.stdout}{done.stderr}"
    return done.stdout


def wait_for(what, seconds, done):
    """Returns the first true result of `done`. A failed assertion in it counts as false."""
    deadline, last = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if result := done():
                return result
        except AssertionError as error:
            last = error
        time.sleep(0.5)
    raise AssertionError(f"timed out after {seconds} s waiting for {what}. {last}")


def get(*what):
    return json.loads(run("kubectl", "get", *what, "-o", "json"))


def apply(*objects):
    run("kubectl", "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def is_ready(thing):
    conditions = thing["status"].get("conditions", [])
    return "deletionTimestamp" not in thing["metadata"] and any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)


def cgroups(below=""):
    """Returns the cluster's directory in each hierarchy. It lies below the caller's cgroup."""
    lines = [line.split(":", 2) for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines()]
    own = {name.removeprefix("name="): path for _, names, path in lines for name in names.split(",")}
    return [pathlib.Path(f"/sys/fs/cgroup/{name}{own[name]}/efc-three-nodes/{below}") for name in HIERARCHIES]


def remove_cgroups(below=""):
    def are_gone():
        for top in cgroups(below):
            subprocess.run(["find", top, "-depth", "-type", "d", "-delete"], capture_output=True)
        return not any(top.exists() for top in cgroups(below))

    wait_for("the end of all processes", 60, are_gone)


def isolate(prepare, main):
    """Calls `prepare` in STATE, then `main` as process 1 of new namespaces, and exits."""
    if os.getpid() == 1:
        return main()
    remove_cgroups()
    shutil.rmtree(STATE, ignore_errors=True)
    (STATE / "log").mkdir(parents=True)
    with contextlib.chdir(STATE):
        prepare()
    environment = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    path = f"{TOOLS}/bin:{TOOLS}/usr/bin:{CACHE}/tools/bin:{os.environ['PATH']}:/usr/sbin"
    environment.update(PATH=path, KUBECONFIG=f"{STATE}/admin.conf", HIERARCHIES=" ".join(HIERARCHIES))
    environment.update(HOME=str(STATE), XDG_CACHE_HOME=str(CACHE.parent))
    unshare = "unshare --mount --net --pid --uts --ipc --mount-proc --kill-child".split()
    try:
        code = subprocess.run([*unshare, sys.executable, "-B", "-u", *sys.argv], env=environment, stdin=subprocess.DEVNULL).returncode
    finally:
        remove_cgroups()
    if code == 0:
        shutil.rmtree(STATE)
    sys.exit(code and f"the logs are in {STATE}/log, and those of the pods in {STATE}/n*/log/pods")


def spawn(name, *command, **environment):
    with open(STATE / f"log/{name}.log", "a") as log:
        return subprocess.Popen([str(word) for word in command], stdout=log, stderr=log, env={**os.environ, **environment})


def relay(port, to, rates={}):
    """Forwards 10.88.0.1:port to a local port. An upload whose URL has a key of `rates` gets that many bytes per second, even 0."""

    def rate_of(request):
        return min((rate for word, rate in list(rates.items()) if request.startswith(b"PUT") and word in request), default=math.inf)

    def pump(source, sink):
        request = b""
        with contextlib.suppress(OSError):
            while data := source.recv(4096):
                if data.startswith((b"PUT /", b"GET /", b"HEAD /", b"POST /", b"DELETE /")):
                    request = data.split(b"\r")[0]
                while (rate := rate_of(request)) == 0:
                    time.sleep(0.1)
                sink.sendall(data)
                time.sleep(len(data) / rate)
            sink.shutdown(socket.SHUT_WR)

    def serve(listener):
        while True:
            ends = listener.accept()[0], socket.create_connection(("127.0.0.1", to))
            for pair in ends, ends[::-1]:
                threading.Thread(target=pump, args=pair, daemon=True).start()

    threading.Thread(target=serve, args=[socket.create_server(("10.88.0.1", port))], daemon=True).start()
    return f"http://10.88.0.1:{port}"


def make_identities():
    for name in ["ca", "accounts", "admin", *NODES]:
        run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", f"{name}.key")
    run("openssl", "req", "-x509", "-key", "ca.key", "-subj", "/CN=test", "-out", "ca.crt")
    pathlib.Path("names").write_text("subjectAltName=IP:10.88.0.1,IP:10.96.0.1")
    for name in ["admin", *NODES]:
        subject = "/O=system:masters/CN=admin" if name == "admin" else f"/O=system:nodes/CN=system:node:{name}"
        request = run("openssl", "req", "-new", "-key", f"{name}.key", "-subj", subject)
        run("openssl", "x509", "-req", "-CA", "ca.crt", "-CAkey", "ca.key", "-extfile", "names", "-out", f"{name}.crt", stdin=request)
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": "https://10.88.0.1:443", "certificate-authority": f"{STATE}/ca.crt"}}],
            "users": [{"name": "u", "user": {"client-certificate": f"{STATE}/{name}.crt", "client-key": f"{STATE}/{name}.key"}}],
        }
        pathlib.Path(f"{name}.conf").write_text(json.dumps(config))


def tar_of(files):
    """Returns a tar archive. A value that is text stands for a symbolic link."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, content in files.items():
            info = tarfile.TarInfo(name)
            info.mode = 0o755
            if isinstance(content, str):
                info.type, info.linkname, content = tarfile.SYMTYPE, content, b""
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
    return out.getvalue()


def make_shell_image():
    """Makes the image of the sandboxes. A pod that mounts the machine's /usr into it has Python."""
    layer = tar_of({"busybox": (TOOLS / "bin/busybox").read_bytes(), **{name: f"usr/{name}" for name in ["bin", "lib", "lib64"]}})
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Entrypoint": ["/busybox", "sleep", "2147483647"]},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(layer).hexdigest()]},
    }
    manifest = [{"Config": "config.json", "RepoTags": ["test.local/shell:1"], "Layers": ["layer.tar"]}]
    files = {"layer.tar": layer, "config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    (STATE / "shell-image.tar").write_bytes(tar_of(files))


class Cluster:
    def __init__(self):
        """Starts the control plane. The nodes will import every STATE/*-image.tar."""
        self.nodes = {}
        os.chdir(STATE)
        for top in cgroups():
            top.mkdir()
            if "cpuset" in top.parts:
                for name in ["cpuset.cpus", "cpuset.mems"]:
                    (top / name).write_text((top.parent / name).read_text())
                (top / "cgroup.clone_children").write_text("1")
        make_identities()
        make_shell_image()
        pathlib.Path("resolv.conf").write_text("nameserver 10.88.0.1\nsearch cluster.local\noptions ndots:5\n")
        run("mount", "--bind", "resolv.conf", "/etc/resolv.conf")
        # The second address is the Service `kubernetes`, which needs no kube-proxy this way.
        links = ["link set lo up", "link add br0 address 02:00:00:00:00:01 type bridge", "link set br0 up"]
        addresses = ["address add 10.88.0.1/24 dev br0", "address add 10.96.0.1/32 dev lo"]
        routes = [f"route add 10.89.{node[1]}.0/24 via 10.88.0.1{node[1]}" for node in NODES]
        run("ip", "-batch", "-", stdin="\n".join(links + addresses + routes) + "\n")
        pathlib.Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        spawn("etcd", "etcd", "--data-dir=/run/etcd", "--logger=zap", "--log-level=warn")
        # The watch cache needs etcd 3.4.31.
        flags = f"""--etcd-servers=http://127.0.0.1:2379 --secure-port=443 --advertise-address=10.88.0.1 --watch-cache=false
            --service-cluster-ip-range=10.96.0.0/16 --allow-privileged --authorization-mode=Node,RBAC
            --enable-admission-plugins=NodeRestriction --client-ca-file=ca.crt --tls-cert-file=admin.crt
            --tls-private-key-file=admin.key --kubelet-client-certificate=admin.crt --kubelet-client-key=admin.key
            --kubelet-preferred-address-types=InternalIP --service-account-issuer=https://kubernetes.default.svc
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""
        spawn("apiserver", "kube-apiserver", *flags.split())

    def start(self):
        """Starts the rest, and waits until all nodes are ready."""
        wait_for("the API server", 120, lambda: run("kubectl", "get", "--raw", "/readyz"))
        common = ["--kubeconfig=admin.conf", "--leader-elect=false", "--secure-port=0"]
        spawn("manager", "kube-controller-manager", *common, "--service-account-private-key-file=accounts.key", "--root-ca-file=ca.crt")
        spawn("scheduler", "kube-scheduler", *common)
        pathlib.Path("Corefile").write_text(
            "cluster.local:53 {\n bind 10.88.0.1\n kubernetes {\n  kubeconfig admin.conf c\n }\n}\n"
            f"nas:53 aliyuncs.com:53 {{\n bind 10.88.0.1\n hosts /dev/null {{\n  10.88.0.1 nas {ALIBABA_NAS}\n }}\n}}\n"
        )
        spawn("dns", "coredns", "-conf", "Corefile")
        for node in NODES:
            self.boot(node)
        self.start_store()
        wait_for("the nodes", 180, lambda: sum(map(is_ready, get("nodes")["items"])) == len(NODES))

    def start_store(self):
        """Starts MinIO, whose token service gives a role to the cluster's service accounts."""
        (STATE / "issuer").mkdir()
        (STATE / "issuer/keys").write_text(run("kubectl", "get", "--raw", "/openid/v1/jwks"))
        (STATE / "issuer/about").write_text(json.dumps({"issuer": "https://kubernetes.default.svc", "jwks_uri": f"{ISSUER}/keys"}))
        http.server.SimpleHTTPRequestHandler.log_message = lambda *_: None
        files = functools.partial(http.server.SimpleHTTPRequestHandler, directory=STATE / "issuer")
        threading.Thread(target=http.server.HTTPServer(("10.88.0.1", 9001), files).serve_forever, daemon=True).start()
        settings = dict(ROOT_USER=STORE_ROOT[0], ROOT_PASSWORD=STORE_ROOT[1], BROWSER="off", UPDATE="off")
        settings.update(IDENTITY_OPENID_CONFIG_URL=f"{ISSUER}/about", IDENTITY_OPENID_CLIENT_ID="sts.amazonaws.com")
        settings.update(IDENTITY_OPENID_ROLE_POLICY="readwrite")
        spawn("minio", "minio", "server", "--quiet", "--address=:9000", "store", **{f"MINIO_{k}": v for k, v in settings.items()})
        wait_for("MinIO", 60, lambda: run("mc", "alias", "set", "store", STORE, *STORE_ROOT))

    def start_nas(self):
        """Exports STATE/photos as nas:/photos."""
        (STATE / "photos").mkdir()
        (STATE / "ganesha.conf").write_text(f"""
            NFS_CORE_PARAM {{ Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; }}
            NFSV4 {{ Graceless = true; RecoveryRoot = {STATE}/recovery; }}
            EXPORT {{ Export_Id = 1; Path = {STATE}/photos; Pseudo = /photos; Access_Type = RW; Squash = None; SecType = sys; FSAL {{ Name = VFS; }} }}
        """)
        spawn("ganesha", "ganesha.nfsd", "-F", "-L", "STDERR", "-f", STATE / "ganesha.conf", "-p", STATE / "ganesha.pid")
        wait_for("the NAS", 60, lambda: "NFS SERVER INITIALIZED" in (STATE / "log/ganesha.log").read_text())

    def boot(self, node):
        # Cgroups from before a power cut would delay kubelet by two minutes.
        remove_cgroups(node)
        for group in cgroups(node):
            group.mkdir()
        enter = "".join(f"echo 0 >{group}/cgroup.procs; " for group in cgroups(node))
        unshare = "unshare --mount --net --pid --uts --ipc --cgroup --kill-child".split()
        process = spawn(node, "sh", "-ec", enter + 'exec "$@"', "sh", *unshare, HERE / "node.sh", node[1], STATE, TOOLS)
        self.nodes[node] = process
        wait_for("a network namespace", 30, lambda: os.readlink(f"/proc/{process.pid}/ns/net") != os.readlink("/proc/1/ns/net"))
        run("ip", "link", "add", node, "type", "veth", "peer", "name", "eth0", "address", f"02:00:00:00:00:1{node[1]}", "netns", process.pid)
        run("ip", "link", "set", node, "master", "br0", "up")

    def cut_power(self, node):
        # The link goes first, so that peers get no TCP reset.
        run("ip", "link", "delete", node)
        process = self.nodes.pop(node)
        process.send_signal(signal.SIGKILL)
        process.wait()

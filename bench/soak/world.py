"""What the soak runs on: two real stores, three masters, and three hosts with a worker and nine mounts each."""

import functools, hashlib, itertools, json, multiprocessing, os, random, re, socket, subprocess, time

from hosts import EFC, HUB, MASTER_HTTP_PORT, MiB, admin, cluster, each, sh, start_hub
from neighbour import Neighbour

# Each mount has a dataset of its name. All datasets show the whole of a store, so one large tree fills
# the caches of all. A writable mount changes only the directory of its name.
MOUNTS = {
    "nfs": "rw",
    "s3": "rw",
    "nfs-wb": "rw,writeback",
    "s3-wb": "rw,writeback",
    "s3-rep": "rw,writeback,write_replicas=2",
    "nfs-ro": "ro",
    "s3-ro": "ro",
    "s3-snapshot": "ro,snapshot=latest,passthrough=on",
    "s3-announced": "ro,prefetch=off",
}
WRITABLE = tuple(name for name, options in MOUNTS.items() if options.startswith("rw"))
WRITEBACK = tuple(name for name, options in MOUNTS.items() if "writeback" in options)
GATEWAY = ("nfs", "s3")
DRAFTS = ("s3", "s3-wb")
# When a fault ends the only worker of zone b, that host must read from the other zone.
ZONES = {"n0": "a", "n1": "a", "n2": "b"}
SERVER_PORTS = {"worker": 7101, "master": MASTER_HTTP_PORT, "gateway": 7491}
MEMORY = "memory=32MiB"  # The least that a mount accepts.
# Readers keep two models open during a change of snapshots, and replicas may take a quarter of the disk.
WORKER = f"--cache-memory 16MiB --cache-dir disk/cache:160MiB --listings 4MiB --http 0.0.0.0:{SERVER_PORTS['worker']}"
# The tree's names take more than the 8 MiB that a mount has for listings. Only a few files have content.
DIRECTORIES, NAMES = 480, [hashlib.shake_128(b"%d" % i).hexdigest(125) for i in range(100)]
MODEL_BYTES = 33 * MiB  # A file is passed through from 32 MiB.
NAS, BUCKET, MINIO = "/run/nas", "store:soak", "/run/minio"
GANESHA = f"""
NFS_CORE_PARAM {{ Protocols = 3, 4; MNT_Port = 2050; Bind_addr = 0.0.0.0; Enable_NLM = false; Enable_RQUOTA = false; }}
NFSv4 {{ RecoveryBackend = fs; RecoveryRoot = "/run/recovery"; Graceless = true; Only_Numeric_Owners = true; }}
EXPORT {{ Export_Id = 1; Path = "{NAS}"; Pseudo = "{NAS}"; Access_Type = RW; Squash = No_Root_Squash; SecType = sys;
          Protocols = 3, 4; Transports = TCP; Attr_Expiration_Time = 0; FSAL {{ Name = VFS; }} }}
"""


def content(name, version, size):
    """Returns bytes that no other name or version has, and that start by saying which they are."""
    label = f"{name} {version} {size}\n".encode()
    return (label + random.Random(label).randbytes(size))[:size]


@functools.lru_cache(2)
def model(version):
    """Returns the large file of a snapshot."""
    return content("model", version, MODEL_BYTES)


def in_store(dataset, name):
    """Returns the path at which a store's server keeps a file of a writable dataset."""
    return f"{NAS}/{dataset}/{name}" if dataset.startswith("nfs") else f"{MINIO}/soak/{dataset}/{name}"


def put(directory, files):
    """Writes local files."""
    os.makedirs(directory)
    for name, data in files.items():
        with open(f"{directory}/{name}", "wb") as out:
            out.write(data)


def metrics_port(name):
    """Returns where a server, or the mount of a dataset on the first host, serves its metrics."""
    return SERVER_PORTS.get(name) or 7200 + list(MOUNTS).index(name)


def rclone(arguments):
    """Reaches the store directly, as the remote `store:`. Returns the output."""
    remote = dict(TYPE="s3", PROVIDER="Minio", ENV_AUTH="true", ENDPOINT=f"http://{HUB}:9000")
    env = {name: value for name, value in os.environ.items() if name != "AWS_CA_BUNDLE"}
    env.update({f"RCLONE_CONFIG_STORE_{name}": value for name, value in remote.items()})
    return subprocess.check_output(f"rclone -q --config /dev/null {arguments}", shell=True, env=env, timeout=300)


class Server:
    """A store's process, which can be started again."""

    def __init__(self, command, port):
        self.command, self.port = command.split(), port
        self.start()

    def start(self):
        """Returns once the server accepts connections."""
        with open(f"stores/{self.command[0]}.log", "a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)
        for _ in range(600):
            with socket.socket() as probe:
                if probe.connect_ex((HUB, self.port)) == 0:
                    return
            time.sleep(0.1)
        raise TimeoutError(f"{self.command[0]} did not start")


class World:
    """The cluster. No fault ends a process on the first host or the first master, so their growth shows."""

    def __init__(self, seed):
        start_hub()
        self.start_stores()
        self.hosts = cluster("--cache-memory 16MiB", count=3, masters=3)
        self.masters, self.gateways = cluster.masters, self.hosts[:2]
        self.nfs_version, other = ("3", "4.2") if seed % 2 else ("4.2", "3")
        for name in MOUNTS:
            nfs = f"nfs://{HUB}{NAS} -o mount_port=2050 -o vers={other if name == 'nfs-ro' else self.nfs_version}"
            bucket = f"s3://soak -o endpoint=http://{HUB}:9000"
            admin(f"dataset create {name} {nfs if name.startswith('nfs') else bucket}")
        self.mount_numbers, self.rescued = itertools.count(), 0
        self.snapshot = multiprocessing.RawValue("i", 0)  # The version that all hosts show. The loads read it.
        self.create_snapshot(0)
        each(self.equip, self.hosts)
        self.warm_model(0)
        self.neighbour = Neighbour()

    def start_stores(self):
        """Starts both stores. Their archives and the copies of a model are larger than the 480 MiB of the pool."""
        sh(f"mkdir -p stores /run/rpcbind /run/recovery {NAS} && mount -t tmpfs -o size=768m none {NAS}")
        sizes = [12 * MiB + i for i in range(16)] + [1 + 4099 * i for i in range(100)]
        self.archive = {f"f{i}": content(f"f{i}", 0, size) for i, size in enumerate(sizes)}
        self.leaves = {name: content(name, 0, 200 + i) if i < 8 else b"" for i, name in enumerate(NAMES)}
        put(f"{NAS}/archive", self.archive)
        put(f"{NAS}/tree/0", self.leaves)
        with open("stores/ganesha.conf", "w") as out:
            out.write(GANESHA)
        os.environ.update(MINIO_ROOT_USER="efckey", MINIO_ROOT_PASSWORD="efcsecret")
        os.environ.update(MINIO_BROWSER="off", MINIO_UPDATE="off")
        Server("rpcbind -f", 111)
        self.nas = Server("ganesha.nfsd -F -p /run/ganesha.pid -f stores/ganesha.conf -L STDOUT", 2049)
        self.bucket = Server("minio server --quiet --address :9000 --certs-dir /run/certs " + MINIO, 9000)
        rclone(f"copy {NAS} {BUCKET}")
        # Uploading the tree would take minutes. MinIO's files do not contain their keys, so copies work.
        for tree, links in ((f"{NAS}/tree", ""), (f"{MINIO}/soak/tree", "--link")):
            sh(f"cd {tree} && seq {DIRECTORIES - 1} | xargs -n 1 cp -r {links} 0")

    def equip(self, host):
        """Gives a host its two small disks, its mounts, and perhaps a gateway."""
        host.run("mkdir disk staging; mount -t tmpfs -o size=192m none disk; mount -t tmpfs -o size=128m none staging")
        host.stop_worker(9)
        host.start_worker(f"{WORKER} --zone {ZONES[host.name]}")
        host.mounts = {}
        for name in MOUNTS:
            self.mount(host, name)
        if host in self.gateways:
            sh(f"cp -a {host.dir}/client {host.dir}/gateway")
            self.start_gateway(host)

    def mount(self, host, name):
        """Mounts a dataset, and points /run/NAME to it. The loads thus never see an empty mount point."""
        at, masters = f"/run/{name}.{next(self.mount_numbers)}", os.environ["EFC_MASTER"].replace(",", ";")
        options = f"master={masters},pki={host.dir}/client,staging={host.dir}/staging,{MEMORY},{MOUNTS[name]}"
        metrics = f"--http 0.0.0.0:{metrics_port(name)}" if host is self.hosts[0] else ""
        log = f"--log-file {host.dir}/mount-{name}.log"
        host.run(f"mkdir {at} && {EFC} mount dataset://{name} {at} {log} {metrics} -o '{options}'")
        host.run(f"ln -s {os.path.basename(at)} /run/next && mv -T /run/next /run/{name}")
        host.mounts[name] = at

    def create_snapshot(self, version):
        """Takes a snapshot with a new model. It must not show the file `late`, which the bucket gets afterwards."""
        put("/run/model", {"model": model(version)})
        rclone(f"move /run/model {BUCKET}/models/{version}")
        os.rmdir("/run/model")
        admin(f"snapshot create s3-snapshot v{version}", 300)  # Beside the loads, MinIO needs minutes to list the tree.
        rclone(f"touch {BUCKET}/models/{version}/late")

    def warm_model(self, version):
        """Gives each host's worker the copy that the kernel can read by itself."""
        admin(f"warmup --everywhere dataset://s3-snapshot@v{version}/models/{version}")

    def advance_snapshot(self):
        """Moves all hosts to a new snapshot. The previous model stays, because a load may be reading it."""
        previous, version = self.snapshot.value, self.snapshot.value + 1
        rclone(f"deletefile {BUCKET}/models/{previous}/late")
        if previous:
            admin(f"snapshot delete s3-snapshot v{previous - 1}")
            rclone(f"deletefile {BUCKET}/models/{previous - 1}/model")
        self.create_snapshot(version)
        for host in self.hosts:
            host.run(f"{EFC} refresh {host.mounts['s3-snapshot']}")
        self.warm_model(version)
        self.snapshot.value = version

    def start_gateway(self, host):
        """Returns once the gateway listens."""
        options = f"rw,{MEMORY},staging={host.dir}/staging"
        host.start("gateway", f"--listen 0.0.0.0:7490 --http 0.0.0.0:{metrics_port('gateway')} --no-tls --anonymous -o {options}")
        assert host.gateway.stdout.readline(), f"{host.name}: the gateway did not start"

    def leader(self):
        """Returns the host of the leading master."""
        return self.masters[json.loads(admin("status --json"))["leader"] - 1]

    def processes(self):
        """Returns the pid of each EFC process, under a name such as `n0 worker` or `n1 mount s3`."""
        found = {}
        for host in self.masters + self.hosts:
            for role in ("master", "worker", "gateway"):
                if hasattr(host, role) and getattr(host, role).poll() is None:
                    found[f"{host.name} {role}"] = getattr(host, role).pid
        for pid in filter(str.isdigit, os.listdir("/proc")):
            try:
                with open(f"/proc/{pid}/comm") as comm, open(f"/proc/{pid}/cmdline") as command:
                    role = re.match(r"efc-(mount|supervisor)", comm.read())
                    if role and (log := re.search(r"/(n\d)/mount-([\w-]+)\.log", command.read())):
                        found[f"{log[1]} {role[1]} {log[2]}"] = int(pid)
            except OSError:
                pass  # The process has just ended.
        return found

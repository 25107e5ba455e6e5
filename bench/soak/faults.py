"""The faults. Each method injects one, heals it and returns. EXCUSES lists the errors that they may cause."""

import contextlib, os, signal, threading, time

from hosts import EFC, MiB, sh, start_masters
from world import BUCKET, MOUNTS, NAS, WRITABLE, content, in_store, rclone

# Which failures docs/reference/semantics.md allows: (fault, host, dataset, operation, error). The last four
# are patterns, in which TARGET is the host that the fault hit. All other faults may only cause a
# pause, because each outage is shorter than `retry_timeout` and `read_timeout`.
CHANGES = "create|overwrite|patch|append|rename|delete|publish|save|increment|churn|sync.*|gateway (put|delete|churn)"
CUTS, RW, RW_NAS, RW_BUCKET = "cut_host|cut_from_masters", "|".join(WRITABLE), "nfs|nfs-wb", "s3|s3-wb|s3-rep"
EXCUSES = [
    # "If the origin has not confirmed a change when the lease ends, the call fails."
    (CUTS, "TARGET", RW, CHANGES, "EIO|HTTP 50[03]"),
    ("stall_gateway", "TARGET", RW, "gateway (put|delete|churn)", "HTTP 50[03]"),
    # A disconnected mount loses its locks. "The holder's uncached I/O then fails with EIO".
    (CUTS, "TARGET", RW, "increment", "EIO"),
    # "If someone else has changed the object, the flush fails with ESTALE": the next lock holder.
    (CUTS, "TARGET", RW_BUCKET, "increment", "ESTALE"),
    # An open file outlives its replacement only while its mount can reach the masters.
    (CUTS, "TARGET", RW, "follow", "ESTALE"),
    # A mount loses its leases. "Other mounts see those writes only once it reaches the masters again."
    (CUTS, "TARGET", "nfs-wb|s3-wb|s3-rep", "pending change", "unseen"),
    # "If another strict mount needs the lease of a waiting change, that change can fail with EIO."
    ("kill_nas|stall_nas", ".*", RW_NAS, CHANGES, "EIO|HTTP 50[03]"),
    ("fill_nas", ".*", RW_NAS, CHANGES, "ENOSPC|HTTP 507"),
    # After lost leases, if "another client has changed the file meanwhile, writes over its changes fail with ESTALE".
    # With `writeback`, any later sync can report that.
    (CUTS, "TARGET", "nfs-wb|s3-wb|s3-rep", CHANGES, "ESTALE"),
    ("fill_nas", ".*", "nfs-wb", CHANGES, "ESTALE"),
    # Until such a conflict is reported, "a new empty file in that directory or above it" gets another name.
    # A new file starts empty.
    ("fill_nas", ".*", "nfs-wb", "create|publish|churn", "EIO"),
    (f"{CUTS}|fill_nas", ".*", "nfs-wb", "upload", "conflict file"),
    # The server is full. "Other mounts go on without those writes."
    ("fill_nas", ".*", "nfs-wb", "pending change", "unseen"),
    # "Meanwhile, programs on the writer's mount read those writes, and not what other mounts have written since."
    ("fill_nas", ".*", "nfs-wb", "increment", "own refused write"),
    ("fill_staging", "TARGET", RW_BUCKET, CHANGES, "ENOSPC|HTTP 507"),
    # A draft fails if "one of its writes fails" or "the mount loses its session". "Its `close` reports the failure."
    ("fill_staging", "TARGET", RW_BUCKET, "save", "EIO"),
    (CUTS, "TARGET", RW_BUCKET, "create|overwrite|save", "ESTALE"),
    # "The deletion can still fail if the store refuses it, if the mount loses its session, or if a recall or a
    # takeover is slow."
    ("kill_bucket|stall_bucket|hang_mount", ".*", "s3-wb|s3-rep", "sync of a removal", "EIO"),
    # "An upload can come late, or happen twice. [...] the upload becomes a conflict file".
    (f"{CUTS}|lose_mount", ".*", "s3-rep", "upload", "conflict file"),
    ("lose_mount", "TARGET", "s3-rep", ".*", "ENOTCONN|ECONNABORTED"),
    # The loads cannot connect to a gateway that is dead, or on a host without a network.
    ("kill_gateway|cut_host", "TARGET", ".*", "gateway .*", "disconnected"),
]


def stall(pid, seconds):
    """Suspends a process. A supervisor may have replaced it before the end."""
    os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)


def end(process, how=signal.SIGKILL, seconds=0):
    """Ends a process, and lets some time pass without it."""
    process.send_signal(how)
    process.wait(60)
    time.sleep(seconds)


def fill(directory, seconds):
    """Keeps a file system full, also when others free some of it."""
    deadline = time.monotonic() + seconds
    with open(f"{directory}/filler", "wb", 0) as filler:
        while time.monotonic() < deadline:
            space = os.statvfs(directory)
            with contextlib.suppress(OSError):  # Nothing is free, or somebody was faster.
                free = min(space.f_bavail * space.f_frsize, 32 * MiB)
                os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), free)
            time.sleep(0.02)
    os.unlink(f"{directory}/filler")


class Fault:
    """One fault. All its choices are drawn at once, so that timing cannot change those of later ones."""

    def __init__(self, kind, world, rng):
        self.kind, self.world = kind, world
        self.seconds = rng.choice((2, 6, 12, 20))  # Around the election, the lease and the ring's expiry.
        self.mortal, self.master = rng.choice(world.hosts[1:]), rng.choice(world.masters[1:])
        self.host, self.dataset = rng.choice(world.hosts), rng.choice([*MOUNTS, *WRITABLE])
        self.target, self.replaces = "", "nothing"
        self.start, self.healed = time.monotonic(), float("inf")

    def aim(self, host, replaces="nothing"):
        """Records the host that is hit, and a pattern for its processes that may get a new pid."""
        self.target, self.replaces = host.name, f"{host.name} ({replaces})"
        return host

    def pid(self, role):
        """Returns a process of the chosen mount on the target."""
        return self.world.processes()[f"{self.target} {role} {self.dataset}"]

    def restart_master(self, host, how, seconds):
        """Ends a master and starts it again."""
        end(self.aim(host, "master").master, how, seconds)
        start_masters(self.world.masters, [host])

    def unplug(self, host):
        """Drops all packets of a host."""
        sh(f"ip link set {self.aim(host).name} nomaster")
        time.sleep(self.seconds)
        sh(f"ip link set {host.name} master hub")

    def block(self, match):
        """Drops some of the packets that arrive at a host."""
        self.aim(self.host).cut(match)
        time.sleep(self.seconds)
        self.host.run("nft delete table ip cut")

    def do_kill_mount(self):
        self.aim(self.mortal, f"mount {self.dataset}")
        os.kill(self.pid("mount"), signal.SIGKILL)

    def do_kill_supervisor(self):
        self.aim(self.mortal, f"supervisor {self.dataset}")
        os.kill(self.pid("supervisor"), signal.SIGKILL)

    def do_stall_mount(self):
        self.aim(self.host)
        self.seconds = 2  # Too short for a takeover.
        stall(self.pid("mount"), self.seconds)

    def do_hang_mount(self):
        self.aim(self.mortal, f"mount {self.dataset}")
        self.seconds = 8
        stall(self.pid("mount"), self.seconds)

    def do_upgrade_mounts(self):
        for at in self.mortal.mounts.values():
            self.aim(self.mortal, "mount .*|supervisor .*").run(f"{EFC} upgrade {at}")

    def do_lose_mount(self):
        """Kills both processes of a mount, whose last file has reached only the replicas. Workers must upload it."""
        self.dataset = "s3-rep"
        host, store = self.aim(self.mortal, "(mount|supervisor) s3-rep"), self.world.bucket.process
        pids, name = [self.pid("supervisor"), self.pid("mount")], f"rescued/{time.monotonic_ns()}"
        data = content(name, 0, 8 * MiB)  # The sockets' buffers cannot hold that much for the store.
        resume = threading.Timer(10, store.send_signal, [signal.SIGCONT])  # In case `close` waits for the store.
        with open(f"/proc/{host.pid}/root/run/s3-rep/s3-rep/{name}", "wb") as file:
            store.send_signal(signal.SIGSTOP)
            resume.start()
            file.write(data)
        for how in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                os.kill(pid, how)
        resume.cancel()
        store.send_signal(signal.SIGCONT)
        time.sleep(2)
        self.world.rescued += not os.path.exists(in_store("s3-rep", name))
        dead = host.mounts["s3-rep"]
        self.world.mount(host, "s3-rep")
        host.run(f"umount --lazy {dead}")
        with open(f"/proc/{self.world.hosts[0].pid}/root/run/s3-rep/s3-rep/{name}", "rb") as file:
            assert file.read() == data, f"another host reads wrong bytes in {name}"
        assert rclone(f"cat {BUCKET}/s3-rep/{name}") == data, f"the store has wrong bytes in {name}"

    def do_kill_worker(self):
        end(self.aim(self.mortal, "worker").worker, seconds=self.seconds)
        self.mortal.start_worker()

    def do_stall_worker(self):
        stall(self.aim(self.host).worker.pid, self.seconds)

    def do_upgrade_cluster(self):
        for host in self.world.masters[1:]:
            self.restart_master(host, signal.SIGTERM, 0)
            time.sleep(3)
        for host, how in zip(self.world.hosts[1:], (signal.SIGUSR2, signal.SIGTERM)):
            end(host.worker, how)
            host.start_worker()
        self.target, self.replaces = "", "m[12] master|n[12] worker"

    def do_kill_master(self):
        self.restart_master(self.master, signal.SIGKILL, self.seconds)

    def do_kill_leader(self):
        while (leader := self.world.leader()) is self.world.masters[0]:
            stall(leader.master.pid, 6)  # This one must live, so let another take over first.
            time.sleep(3)
        self.restart_master(leader, signal.SIGKILL, self.seconds)

    def do_stall_leader(self):
        stall(self.aim(self.world.leader()).master.pid, self.seconds)

    def do_kill_gateway(self):
        host = self.aim(self.world.gateways[1], "gateway")
        end(host.gateway, seconds=2)
        self.world.start_gateway(host)

    def do_stall_gateway(self):
        stall(self.aim(self.world.gateways[self.host is not self.world.hosts[0]]).gateway.pid, self.seconds)

    def do_cut_host(self):
        self.unplug(self.host)

    def do_cut_leader(self):
        self.unplug(self.world.leader())

    def do_cut_from_masters(self):
        self.block("tcp sport 7480")

    def do_cut_from_workers(self):
        self.block("tcp sport 7100")

    def do_kill_nas(self):
        end(self.world.nas.process, seconds=self.seconds)
        self.world.nas.start()

    def do_stall_nas(self):
        stall(self.world.nas.process.pid, self.seconds)

    def do_kill_bucket(self):
        end(self.world.bucket.process, seconds=self.seconds)
        self.world.bucket.start()

    def do_stall_bucket(self):
        stall(self.world.bucket.process.pid, self.seconds)

    def do_fill_cache(self):
        fill(f"/proc/{self.aim(self.mortal).pid}/root{self.mortal.dir}/disk", self.seconds)

    def do_fill_staging(self):
        fill(f"/proc/{self.aim(self.host).pid}/root{self.host.dir}/staging", 20)  # Only large files go there.

    def do_noisy_neighbour(self):
        self.world.neighbour.disturb(self.aim(self.host), self.world.leader(), 20)

    def do_fill_nas(self):
        for host in self.world.hosts:
            host.run("rm -rf staging/unsent/*")  # The operator's duty after the previous time.
        fill(NAS, self.seconds)


KINDS = [name[3:] for name in vars(Fault) if name.startswith("do_")]

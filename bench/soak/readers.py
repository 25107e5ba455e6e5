"""The loads that read what never changes: the archive, the tree and the snapshots' models."""

import collections, fcntl, os, re, time

from hosts import KiB, MiB
from loads import FILL_SECONDS, read, request
from world import DIRECTORIES, GATEWAY, MODEL_BYTES, MOUNTS, model

ANNOUNCE = 0x4000EFC0  # The length of the list goes into bits 16 to 29.
LARGE_FILES = 16  # The archive starts with these.


class Readers:
    """Reports through `loads`, and runs in its threads."""

    def __init__(self, loads):
        self.world, self.operation, self.expect, self.note = loads.world, loads.operation, loads.expect, loads.note
        self.walked = collections.Counter()

    def plan(self):
        """Returns the arguments of `Loads.repeat`. Faults restart the other hosts, so only the first needs to fill up."""
        hosts, plan = self.world.hosts, []
        for host in hosts:
            plan += [(self.scan, host, dataset, 0.7) for dataset in ("nfs-ro", "s3-ro")]
            plan += [(self.announce, host, dataset, 3) for dataset in ("nfs-ro", "s3-announced")]
            plan.append((self.load_model, host, "s3-snapshot", 1))
        # The snapshot's mount reads ahead only while its model is not passed through. These reads fill that buffer early.
        plan.append((self.scan, hosts[0], "s3-snapshot", 2))
        # One walker would fall behind on a strict mount, which asks the bucket about each file.
        walks = [(self.walk, dataset) for dataset in MOUNTS] + [(self.gateway_walk, dataset) for dataset in GATEWAY]
        # They keep their pace afterwards, because idle leases and connections take their memory with them.
        goal = DIRECTORIES // 2
        return plan + [(walk, hosts[0], dataset, FILL_SECONDS / goal, goal) for walk, dataset in 2 * walks]

    def scan(self, host, dataset, rng):
        """Reads a file of the archive from its start or from anywhere, past the page cache."""
        name = f"f{rng.randrange(rng.choice((LARGE_FILES, len(self.world.archive))))}"
        data = self.world.archive[name]
        offset, size = rng.choice([(0, len(data) + 1)] + [(rng.randrange(len(data)), rng.randrange(MiB))] * 4)
        with self.operation(host, dataset, "read", name, top=True) as root, open(f"{root}/archive/{name}", "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            file.seek(offset)
            found = file.read(size)
            self.expect(found == data[offset:offset + size], len(found), lambda: f"wrong {size} bytes at {offset}")

    def announce(self, host, dataset, rng):
        """Announces one range in each of some large files, and reads most of them. They are too short for read-ahead."""
        names = [f"f{i}" for i in rng.sample(range(LARGE_FILES), 10)]
        ranges = [(name, rng.randrange(MiB, 11 * MiB), rng.randint(1, 60 * KiB)) for name in names]
        lines = bytearray("".join("%s\t%d\t%d\n" % item for item in ranges).encode())
        with self.operation(host, dataset, "announce", "archive", top=True) as root:
            directory = os.open(f"{root}/archive", os.O_RDONLY)
            try:
                fcntl.ioctl(directory, ANNOUNCE | len(lines) << 16, lines)
                time.sleep(0.5)
                for name, offset, size in ranges[:8]:
                    with open(f"{root}/archive/{name}", "rb", 0) as file:
                        for advice in (os.POSIX_FADV_DONTNEED, os.POSIX_FADV_RANDOM):
                            os.posix_fadvise(file.fileno(), 0, 0, advice)
                        found = os.pread(file.fileno(), size, offset)
                    good = found == self.world.archive[name][offset:offset + size]
                    self.expect(good, size, lambda: f"wrong {size} bytes at {offset} of {name}")
                    self.note(f"{host.name} {dataset}: announced reads")
            finally:
                os.close(directory)

    def load_model(self, host, dataset, rng):
        """Reads a part of the current model slowly, so that faults often meet it while it is open."""
        version = self.world.snapshot.value
        directory, data = f"models/{version}", model(version)
        with self.operation(host, dataset, "load", directory, top=True) as root:
            names = os.listdir(f"{root}/{directory}")
            self.expect(names == ["model"], 0, lambda: f"the snapshot shows {names}")
            with open(f"{root}/{directory}/model", "rb", 0) as file:
                for offset in rng.sample(range(0, MODEL_BYTES, MiB), 8):
                    found = os.pread(file.fileno(), MiB, offset)
                    self.expect(found == data[offset:offset + MiB], MiB, lambda: f"wrong bytes at {offset}")
                    time.sleep(rng.random())
            self.note(f"snapshot {version}: loads")

    def next_directory(self, walker):
        """Goes round the tree."""
        self.walked[walker] += 1
        return f"tree/{self.walked[walker] % DIRECTORIES}"

    def check_directory(self, sizes, fetch):
        """Compares the names and sizes in a directory of the tree, and the bytes of each file that has any."""
        leaves = self.world.leaves
        self.expect(sizes == {name: len(data) for name, data in leaves.items()}, 0, lambda: "wrong names or sizes")
        for name in filter(leaves.get, leaves):
            self.expect(fetch(name) == leaves[name], len(leaves[name]), lambda: f"wrong bytes in {name}")

    def walk(self, host, dataset, _rng):
        """Checks the next directory of the tree."""
        directory = self.next_directory(dataset)
        with self.operation(host, dataset, "walk", directory, top=True) as root:
            sizes = {entry.name: entry.stat().st_size for entry in list(os.scandir(f"{root}/{directory}"))}
            self.check_directory(sizes, lambda name: read(f"{root}/{directory}/{name}"))

    def gateway_walk(self, host, dataset, _rng):
        """Does the same through a gateway."""
        directory = self.next_directory(f"gateway {dataset}")
        with self.operation(host, dataset, "gateway walk", directory, top=True):
            listing = request(host, "GET", f"/{dataset}?list-type=2&prefix={directory}/").decode()
            names, sizes = re.findall(r"/(\w+)</Key>", listing), map(int, re.findall(r"<Size>(\d+)", listing))
            self.check_directory(dict(zip(names, sizes)), lambda name: request(host, "GET", f"/{dataset}/{directory}/{name}"))

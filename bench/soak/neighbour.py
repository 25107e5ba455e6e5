"""Another team, whose bucket never answers and whose programs misbehave. It excuses no error of the loads."""

import ctypes, multiprocessing, os, signal, socket, time

import teams
from hosts import HUB, Host, admin, thread
from security import attachment, connect, exchange

READERS = 64
HELLO, ATTACH, LIST = 1, 2, 7


class Neighbour:
    """Has a host of its own and a tenant's certificate. `name` and `port` describe its bucket."""

    name, port = "silent", 9300

    def __init__(self):
        self.host = Host("neighbour")
        self.requests = 0
        thread(self.accept, socket.create_server((HUB, self.port), backlog=1024))
        admin(f"dataset create {self.name} s3://{self.name} -o endpoint=http://{HUB}:{self.port}")
        teams.tenant(self)

    def accept(self, listener):
        """Plays the bucket."""
        while True:
            thread(teams.ignoring_refusals(self.ignore), listener.accept()[0])

    def ignore(self, link):
        """Reads a request, and keeps the connection until its sender gives up."""
        with link:
            self.requests += bool(link.recv(4096))
            while link.recv(4096):
                pass

    def disturb(self, worker, master, seconds):
        """Misbehaves towards the worker and the master of these hosts for some time."""
        process = multiprocessing.get_context("fork").Process(target=self.misbehave, args=(worker, master))
        process.start()
        time.sleep(seconds)
        os.killpg(process.pid, signal.SIGKILL)
        process.join()

    def misbehave(self, worker, master):
        """Hoards connections, calls and sources until it is killed."""
        os.setsid()
        assert ctypes.CDLL(None).setns(os.open(f"/proc/{self.host.pid}/ns/net", 0), 0) == 0
        for reader in range(READERS):
            thread(teams.ignoring_refusals(self.list_bucket), worker, f"key{os.getpid()}-{reader}")
        teams.leave_calls_unfinished(master)
        thread(teams.keep_idle_connections, (master.ip, 7480))
        teams.keep_idle_connections((worker.ip, 7100))

    def list_bucket(self, worker, key):
        """Keeps the worker waiting for a listing. Each key makes a source of its own."""
        link = connect(worker, "team")
        exchange(link, HELLO, {1: 1})
        exchange(link, ATTACH, attachment(self, "", key=key))
        while True:
            exchange(link, LIST, {1: 1, 2: b"", 3: 1 << 30})
            time.sleep(0.5)

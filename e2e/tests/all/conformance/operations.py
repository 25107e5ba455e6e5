"""Tries operations in a mount that has the file `first`. Prints the outcome of each.

An operation that succeeds without its effect fails the whole run.
"""

import errno, fcntl, mmap, os, pathlib, stat, sys

os.chdir(sys.argv[1])
first = pathlib.Path("first")


def new(name):
    pathlib.Path(name).write_bytes(b"0123")
    return name


def write(name, mode, change):
    with open(new(name), mode) as file:
        change(file)
    return pathlib.Path(name).read_bytes()


def mapped(file):
    with mmap.mmap(file.fileno(), 0) as memory:
        memory[1:2] = b"x"


def locked():
    with open(first) as one, open(first) as other:
        fcntl.flock(one, fcntl.LOCK_EX)
        try:
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True


def removed_while_open():
    with open(new("removed"), "rb") as file:
        os.unlink("removed")
        return file.read() == b"0123" and "removed" not in os.listdir()


def linked():
    os.link(first, "hard")
    assert pathlib.Path("hard").read_bytes() == first.read_bytes()
    if os.path.samefile(first, "hard"):
        return True
    return "a copy"


def read_mapped():
    with open(first) as file:
        return mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)[:] == first.read_bytes()


for operation, works in {
    "List and read": lambda: "first" in os.listdir() and len(first.read_bytes()) == first.stat().st_size > 0,
    "Read through `mmap`": read_mapped,
    "`flock`": locked,
    "Create and `fsync`": lambda: write("synced", "r+b", os.fsync) == b"0123",
    "Append": lambda: write("appended", "ab", lambda file: file.write(b"4")) == b"01234",
    "Write in the middle": lambda: write("changed", "r+b", lambda file: os.pwrite(file.fileno(), b"x", 2)) == b"01x3",
    "Write through `mmap`": lambda: write("mapped", "r+b", mapped) == b"0x23",
    "Truncate": lambda: write("cut", "r+b", lambda file: file.truncate(1)) == b"0",
    "Rename a file over another": lambda: os.rename(new("a"), new("b")) or not os.path.exists("a"),
    "Rename a directory": lambda: os.mkdir("d") or new("d/f") and os.rename("d", "e") or os.listdir("e") == ["f"],
    "Remove an open file": removed_while_open,
    "`chmod`": lambda: os.chmod(first, 0o640) or stat.S_IMODE(first.stat().st_mode) == 0o640,
    "`chown`": lambda: os.chown(first, 7, 8) or first.stat()[4:6] == (7, 8),
    "Set times": lambda: os.utime(first, (5, 6)) or first.stat().st_mtime == 6,
    "Extended attributes": lambda: os.setxattr(first, "user.a", b"v") or os.getxattr(first, "user.a") == b"v",
    "Symbolic link": lambda: os.symlink("first", "soft") or os.readlink("soft") == "first",
    "Hard link": linked,
    "FIFO": lambda: os.mkfifo("fifo") or stat.S_ISFIFO(os.stat("fifo").st_mode),
}.items():
    try:
        outcome = works()
        assert outcome, operation
        print(operation, "a copy" if outcome == "a copy" else "yes", sep="\t")
    except OSError as error:
        print(operation, errno.errorcode[error.errno], sep="\t")

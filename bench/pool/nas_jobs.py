"""Jobs that run both on a mount and on Linux's NFS client."""

import os
import sqlite3
from contextlib import closing

ROWS = 4000
WRITTEN_BYTES = 8 << 20


def make_table(top: str) -> None:
    """Makes a database of 4 MiB."""
    with closing(sqlite3.connect(f"{top}/samples.db")) as db, db:
        db.execute("create table samples(caption)")
        db.executemany("insert into samples values (randomblob(900))", [()] * ROWS)


def scan_twice(top: str) -> None:
    """Opens that database twice in the default way, and reads every row."""
    for _ in range(2):
        with closing(sqlite3.connect(f"{top}/samples.db")) as db:
            assert db.execute("select sum(length(hex(caption))) from samples").fetchone() == (ROWS * 1800,)


def write_and_read(top: str) -> None:
    """Writes a new file, and reads it back."""
    data = os.urandom(WRITTEN_BYTES)
    path = f"{top}/written-{data[:8].hex()}"
    with open(path, "wb") as out:
        out.write(data)
    with open(path, "rb") as back:
        assert back.read() == data

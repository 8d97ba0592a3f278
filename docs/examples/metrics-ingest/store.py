"""Writes the metrics into metrics.db. Start as many as you like: they share the partitions."""

import asyncio
import json
import math
import sqlite3
import sys
from contextlib import closing, suppress

import millpond
from millpond.errors import CommitFenced

TABLE = """CREATE TABLE IF NOT EXISTS metrics (
    device TEXT, id TEXT, name TEXT, value REAL, at INTEGER,
    PRIMARY KEY (device, id))"""
REJECTED = "CREATE TABLE IF NOT EXISTS rejected (device BLOB, body BLOB, reason TEXT, UNIQUE (device, body))"


def measurement_in(body: bytes) -> tuple[str, str, float]:
    """Return the ID, name and value. Raises ValueError for anything that the table cannot hold."""
    try:
        fields = json.loads(body)
        its_id, name, value = fields["id"], fields["name"], float(fields["value"])
        its_id.encode(), name.encode()  # fails for other types, and for half of a surrogate pair
    except (KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise ValueError(repr(error)) from None
    if not its_id or not math.isfinite(value):
        raise ValueError("the ID is empty, or the value is not finite")
    return its_id, name, value


def insert(database: sqlite3.Connection, record: millpond.Record[bytes | None, bytes | None]) -> None:
    """Store a measurement. Set an invalid record aside, since it would otherwise fail at every start."""
    device, body = record.key or b"", record.value or b""
    try:
        row = device.decode(), *measurement_in(body), record.timestamp
    except ValueError as error:
        print(f"rejected offset {record.offset} of partition {record.partition}: {error}", file=sys.stderr)
        database.execute("INSERT OR IGNORE INTO rejected VALUES (?, ?, ?)", (device, body, str(error)))
    else:
        database.execute("INSERT OR IGNORE INTO metrics VALUES (?, ?, ?, ?, ?)", row)


async def main(*, once: bool) -> None:
    """Store batches until it is stopped, or with `once` until all that was there is stored."""
    async with millpond.connect() as client:
        reading = client.consumer("metrics", group="store", commit="manual", stop="end" if once else None)
        with closing(sqlite3.connect("metrics.db")) as database:
            database.execute(TABLE)
            database.execute(REJECTED)
            async with reading as consumer:
                while not consumer.finished:
                    records = await consumer.poll(max_records=1000)
                    with database:  # one transaction; the primary key discards duplicates
                        for record in records:
                            insert(database, record)
                    with suppress(CommitFenced):  # the partition's new owner repeats the batch
                        await consumer.commit()  # only now: a crash before this line repeats the batch


if __name__ == "__main__":
    asyncio.run(main(once="--once" in sys.argv))

"""Writes the metrics into metrics.db. Start as many as you like: they share the partitions."""

import asyncio
import json
import sqlite3
import sys
from contextlib import closing

import millpond

TABLE = """CREATE TABLE IF NOT EXISTS metrics (
    device TEXT, id TEXT, name TEXT, value REAL, at INTEGER,
    PRIMARY KEY (device, id))"""


def row(record: millpond.Record[bytes | None, bytes | None]) -> tuple[object, ...]:
    """What the table holds of a record."""
    measurement = json.loads(record.value or b"{}")
    device = (record.key or b"").decode()
    return device, measurement["id"], measurement["name"], measurement["value"], record.timestamp


async def main(*, once: bool) -> None:
    """Store batches until it is stopped, or with `once` until all that was there is stored."""
    async with millpond.connect() as client:
        reading = client.consumer("metrics", group="store", commit="manual", stop="end" if once else None)
        with closing(sqlite3.connect("metrics.db")) as database:
            database.execute(TABLE)
            async with reading as consumer:
                while not consumer.finished:
                    records = await consumer.poll(max_records=1000)
                    with database:  # one transaction; the primary key discards duplicates
                        database.executemany(
                            "INSERT OR IGNORE INTO metrics VALUES (?, ?, ?, ?, ?)", map(row, records)
                        )
                    await consumer.commit()  # only now: a crash before this line repeats the batch


if __name__ == "__main__":
    asyncio.run(main(once="--once" in sys.argv))

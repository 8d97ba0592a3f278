"""A large topic is backed up, and restored after it was deleted: sizes and times.

Also what a second backup of an app costs, when few of its results and schedules have changed.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Iterator
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from bench.metadata import Row, row
from millpond._transport.backup import calls
from millpond.backup import back_up, opened, restore
from millpond.client import Client
from millpond.tasks import App
from millpond.testing import LocalCluster

MESSAGES: Final = 1_000_000
"""1 GB. With `--records 10000000`, 10 GB: 30 GB of disk are needed for a moment."""
VALUE_BYTES: Final = 1000
SEND_RECORDS: Final = 10_000
PARTITIONS: Final = 8
MORE: Final = 0.01
"""The share of records that come between two backups."""
RESULTS: Final = 10_000
JOBS_AT_ONCE: Final = 500


def backup(messages: int = MESSAGES) -> Iterator[Row]:
    """A topic of so many messages of 1 kB in 8 partitions, to a directory and back."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as place:
        yield from asyncio.run(_backup(messages, Path(place)))


async def _backup(messages: int, place: Path) -> list[Row]:
    rows = []
    where, megabytes = place / "backup", messages * VALUE_BYTES / 1e6

    async def timed(name: str, work: Awaitable[Any], size: float = 0) -> None:
        began, cpu = time.monotonic(), time.process_time()
        await work
        took = time.monotonic() - began
        more = {"mb_per_s": size / took} if size else {}
        rows.append(row(name, "s", [took], client_cpu_s=time.process_time() - cpu, **more))

    async with (
        LocalCluster(brokers=1, data_dir=place / "data") as cluster,
        cluster.client(timeout=120.0) as client,
    ):
        await client.admin.create_topic("large", partitions=PARTITIONS, config={"retention_ms": -1})
        await _fill(client, messages)
        async with opened(str(where), is_new=True) as store:
            await timed("back up", back_up(client, store), megabytes)
            stored = sum(file.stat().st_size for file in (where / "files").iterdir()) / 1e6
            rows.append(row("its size", "MB", [stored], of_values=stored / megabytes))
            await _fill(client, round(messages * MORE))
            await timed("back up 1% more", back_up(client, store))
            await timed("check", restore(client, store, dry_run=True), megabytes)
            ends = await client.admin.list_offsets("large", at="end")
            await client.admin.delete_topic("large")
            await timed("restore", restore(client, store), megabytes)
            assert await client.admin.list_offsets("large", at="end") == ends
    return rows


async def _fill(client: Client, messages: int) -> None:
    async with client.producer() as producer:
        for first in range(0, messages, SEND_RECORDS):
            count = min(SEND_RECORDS, messages - first)
            await producer.send_many("large", [os.urandom(VALUE_BYTES) for _ in range(count)])


def backup_again(messages: int = RESULTS) -> Iterator[Row]:
    """An app keeps so many results, and as many messages are scheduled. Ten of each come between backups."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as place:
        yield from asyncio.run(_backup_again(messages, Path(place)))


async def _backup_again(results: int, place: Path) -> list[Row]:
    rows = []
    asked = Counter[str]()
    ask = calls.ask_leader

    async def counted(*arguments: Any, **options: Any) -> Any:
        answer = await ask(*arguments, **options)
        asked.update(calls=1, bytes=answer.ByteSize())
        return answer

    async with (
        LocalCluster(brokers=1, data_dir=place / "data") as cluster,
        cluster.client(timeout=120.0) as client,
        opened(str(place / "backup"), is_new=True) as store,
    ):
        await client.admin.create_topic("reminders", partitions=1)
        for name, more in (("first backup", results), ("after 10 more", 10), ("after none", 0)):
            await _run_jobs(cluster.bootstrap, more)
            async with client.producer() as producer:
                for first in range(0, more, JOBS_AT_ONCE):
                    some = range(min(JOBS_AT_ONCE, more - first))
                    await asyncio.gather(*(producer.schedule("reminders", b"call", delay=3600) for _ in some))
            asked.clear()
            began = time.monotonic()
            with patch.object(calls, "ask_leader", counted):
                saved = await back_up(client, store)
            costs = {"calls_to_leaders": float(asked["calls"]), "answered_bytes": float(asked["bytes"])}
            rows.append(row(name, "bytes", [saved.new_bytes], seconds=time.monotonic() - began, **costs))
    return rows


async def _run_jobs(bootstrap: str, jobs: int) -> None:
    app = App("bench", bootstrap=bootstrap)

    @app.task(name="report")
    async def report() -> str:
        return os.urandom(100).hex()

    async with app.running(log_jobs=False):
        for first in range(0, jobs, JOBS_AT_ONCE):
            some = await asyncio.gather(*(report.aenqueue() for _ in range(min(JOBS_AT_ONCE, jobs - first))))
            await asyncio.gather(*(job.aresult(120) for job in some))


LONG_SECTIONS = {"backup": backup, "backup-again": backup_again}

"""Grows a topic during a chaos run, and judges each key's order across its partitions."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from itertools import count
from typing import Any, Final

import millpond
from millpond import Client
from millpond.errors import MillpondError
from tests.chaos.workers import MIN_INSYNC

TOPIC: Final = "chaos-growth"
KEYS: Final = [b"key-%d" % number for number in range(64)]
COUNTS: Final = (2, 4, 8, 16, 32)
"""The numbers of partitions after each growth. The topic begins with one."""
MEMBERS: Final = 2
PAUSE_SECONDS: Final = 0.2
PATIENCE_SECONDS: Final = 120.0


class Growing:
    """Sends rounds with one numbered record for each key, which a group reads, while the topic grows."""

    def __init__(self, bootstrap: str, seconds: float) -> None:
        """The growths are spread over `seconds`."""
        self._bootstrap = bootstrap
        self._seconds = seconds
        self._acknowledged: set[int] = set()
        self._handled: defaultdict[bytes, list[int]] = defaultdict(list)
        self._growths = 0

    async def run(self) -> None:
        """Write, read and grow until cancelled."""
        async with millpond.connect(self._bootstrap, timeout=PATIENCE_SECONDS) as client:
            await _create(client)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._write(client))
                tasks.create_task(self._grow(client))
                for _ in range(MEMBERS):
                    tasks.create_task(self._read(client))

    async def _write(self, client: Client) -> None:
        async with client.producer() as producer:
            for number in count():
                with suppress(MillpondError):  # such a round may be in the log or not
                    await producer.send_many(TOPIC, [b"%d" % number] * len(KEYS), keys=KEYS)
                    self._acknowledged.add(number)
                await asyncio.sleep(PAUSE_SECONDS)

    async def _grow(self, client: Client) -> None:
        for partitions in COUNTS:
            await asyncio.sleep(self._seconds / (len(COUNTS) + 2))
            while True:
                try:
                    await client.admin.alter_topic(TOPIC, partitions=partitions)
                    break
                except MillpondError as error:
                    if not (error.retriable or isinstance(error, TimeoutError)):
                        raise
                await asyncio.sleep(PAUSE_SECONDS)
            self._growths += 1

    async def _read(self, client: Client) -> None:
        while True:
            with suppress(MillpondError):
                async with client.consumer(TOPIC, group=TOPIC) as consumer:
                    async for record in consumer:
                        _note(self._handled, record)
            await asyncio.sleep(PAUSE_SECONDS)

    async def failures(self) -> list[str]:
        """Judge a later reader of a whole cluster, and by its records the group, which may repeat some."""
        stored: defaultdict[bytes, list[int]] = defaultdict(list)
        async with millpond.connect(self._bootstrap, timeout=PATIENCE_SECONDS) as client:
            await _create(client)  # a short run may not have got so far
            async with asyncio.timeout(PATIENCE_SECONDS), client.consumer(TOPIC, stop="end") as consumer:
                async for record in consumer:
                    _note(stored, record)
        found = []
        for key in KEYS:
            numbers, first_deliveries = stored[key], list(dict.fromkeys(self._handled[key]))
            if lost := self._acknowledged.difference(numbers):
                found.append(f"growth-lost: {key!r} lacks {len(lost)} records, the first of them {min(lost)}")
            if numbers != sorted(set(numbers)):
                found.append(f"growth-order: a later reader got {key!r} out of order, or twice")
            elif first_deliveries != numbers[: len(first_deliveries)]:
                found.append(f"growth-order: the group got {key!r} out of order")
        return found

    def summary(self) -> str:
        """Say how many growths there were, and what met them."""
        acknowledged, handled = len(self._acknowledged) * len(KEYS), sum(map(len, self._handled.values()))
        return f"a topic grew {self._growths} times, with {acknowledged:,} records acked and {handled:,} read"


async def _create(client: Client) -> None:
    await client.admin.create_topic(TOPIC, partitions=1, replicas=3, min_insync=MIN_INSYNC, exist_ok=True)


def _note(numbers: defaultdict[bytes, list[int]], record: Any) -> None:
    numbers[record.key].append(int(record.value))

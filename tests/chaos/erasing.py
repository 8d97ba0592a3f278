"""Erases customers during a chaos run, and judges the disks and the other customers' records."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from typing import Final

import millpond
from millpond.errors import MillpondError
from tests.chaos.containers import Containers
from tests.chaos.workers import MIN_INSYNC

TOPIC: Final = "chaos-customers"
SECRET: Final = "a secret of a leaving customer"
PAUSE_SECONDS: Final = 8.0
PATIENCE_SECONDS: Final = 120.0


class Erasing:
    """Sends batches in which a leaving customer's records alternate with a staying one's."""

    def __init__(self, containers: Containers) -> None:
        self._containers = containers
        self._kept: dict[tuple[int, int], bytes] = {}
        self._begun: set[bytes] = set()
        self._unbegun: set[bytes] = set()
        self.complete = 0

    async def run(self) -> None:
        """Write and erase until cancelled. Faults may leave an erase to the brokers."""
        async with (
            millpond.connect(self._containers.bootstrap, timeout=PATIENCE_SECONDS) as client,
            client.producer(compression="none") as producer,
        ):
            await client.admin.create_topic(TOPIC, partitions=1, replicas=3, min_insync=MIN_INSYNC)
            for number in count():
                key, kept = b"leaving-%d" % number, b"kept-%d" % number
                with suppress(MillpondError):
                    sends = [(key, SECRET.encode()), (b"staying", kept)] * 20
                    self._unbegun.add(key)
                    acks = await asyncio.gather(
                        *(producer.send(TOPIC, value, key=it) for it, value in sends), return_exceptions=True
                    )
                    stored = [it for it in acks[1::2] if not isinstance(it, BaseException)]
                    self._kept |= {(it.partition, it.offset): kept for it in stored}
                    await producer.schedule(TOPIC, SECRET.encode(), key=key, delay=3600)
                    if not any(isinstance(it, BaseException) for it in acks):
                        await client.admin.erase(
                            TOPIC, keys=[key], progress=self._note_begun(key), timeout=20
                        )
                        self.complete += 1
                await asyncio.sleep(PAUSE_SECONDS)

    def _note_begun(self, key: bytes):
        def note(_erasure: object) -> None:
            self._unbegun.discard(key)
            self._begun.add(key)

        return note

    async def failures(self) -> list[str]:
        """Judge a whole cluster. Only keys whose erase had not begun are erased now."""
        async with millpond.connect(self._containers.bootstrap, timeout=PATIENCE_SECONDS) as client:
            await client.admin.erase(TOPIC, keys=[b"nobody", *self._unbegun], timeout=PATIENCE_SECONDS)
            async with client.consumer(TOPIC, stop="end") as consumer:
                read = {(it.partition, it.offset): it.value async for it in consumer}
        holders = await asyncio.to_thread(self._containers.files_with, SECRET)
        found = [f"erased-on-disk: broker {broker}: {paths}" for broker, paths in holders.items() if paths]
        if SECRET.encode() in read.values():
            found.append("erased-read: a consumer got an erased record")
        if lost := [place for place, value in self._kept.items() if read.get(place) != value]:
            found.append(f"lost: {len(lost)} records beside erased ones, the first at {lost[0]}")
        return found

    def summary(self) -> str:
        """Say how many erases there were."""
        return f"{len(self._begun)} erases began, and {self.complete} of them were complete at once"

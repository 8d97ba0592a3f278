"""Workers of a queue: processes that use the SDK's own worker, each in its own way."""

from __future__ import annotations

import asyncio
from typing import Any, Final, Literal, NamedTuple
from zlib import crc32

from millpond._core.worker.ready import lease_of
from millpond.client import Client as SdkClient
from millpond.wire.errors import LeaseLost, MillpondError
from millpond.worker import Message, Worker
from tests.sim.cluster.clients import Key
from tests.sim.cluster.queue_judge import GROUP, QueueJudge
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.topics import STEADY
from tests.sim.cluster.world import World

PATIENCE_SECONDS: Final = 1.0
"""Of one wait for messages."""
POISONED: Final = 25
"""One message of so many fails at every attempt, where some do."""
LEASE_SECONDS: Final = 10.0
"""Two minutes by default, which would make runs long."""
LONG_SECONDS: Final = 7.0
"""Longer than a worker may be away."""


class Knobs(NamedTuple):
    """How a worker works."""

    takes: Literal["handler", "loop", "polls"] = "handler"
    concurrency: int = 1
    work_seconds: float = 0.0
    """For one message."""
    long_work: float = 0.0
    """Of the messages take `LONG_SECONDS`."""
    awaits: bool = False
    """Until outcomes are durable."""
    fails: float = 0.0
    """Of its attempts. Some messages fail at each."""
    retries: tuple[float, ...] = (0.3, 1.0)


class Failed(Exception):
    """A handler does not get its work done."""


class WorkerProcess(SdkProcess):
    """A process with the SDK's worker. It works until it is `stopping`, and then leaves."""

    def __init__(self, world: World, host_id: int, name: str, judge: QueueJudge, knobs: Knobs) -> None:
        super().__init__(world, host_id, name)
        self.knobs = knobs
        self.worker_id = ""
        """As brokers know the present worker."""
        self.sets_lease = False
        """It sets after which time a silent worker is lost, and makes the queue by that."""
        self._judge = judge

    def work(self) -> None:
        """Begin to."""
        self.run(self._work)

    async def _work(self, client: SdkClient) -> None:
        knobs = self.knobs
        while not self.stopping:
            try:
                if self.sets_lease:
                    await client.admin.alter_queue(STEADY, GROUP, lease=LEASE_SECONDS)
                    self.sets_lease = False
                async with client.worker(
                    STEADY, group=GROUP, concurrency=knobs.concurrency, retries=knobs.retries
                ) as worker:
                    self.worker_id = worker._source._streams._worker.worker_id
                    if knobs.takes == "handler":
                        await self._handle_all(worker)
                    else:
                        await self._take_all(worker)
            except MillpondError as error:
                self.world.note(f"{self.name} was told {error!r}")
                self.world.count(f"worker told {type(error).__name__}")
                await self.back_off()
        await client.close()

    async def _handle_all(self, worker: Worker[Any, Any]) -> None:
        running = asyncio.ensure_future(worker.run(self._handle))
        while not (self.stopping or running.done()):
            await asyncio.wait((running,), timeout=PATIENCE_SECONDS / 4)
        await worker.close()
        await running

    async def _handle(self, message: Message[Any, Any]) -> None:
        key = self._begin(message)
        outcome = await self._do(message)
        if outcome == "ack":
            self._judge.done(key, message.offset)
            return
        self._judge.given_back(key, message.offset)
        if outcome == "nack":
            raise Failed(message.id)
        if outcome == "reject":
            message.reject("no")
        else:
            message.release()

    async def _take_all(self, worker: Worker[Any, Any]) -> None:
        while not self.stopping:
            taken: list[Message[Any, Any]] = []
            if self.knobs.takes == "polls":
                taken = await worker.poll(self.random.randint(1, 20), PATIENCE_SECONDS)
            else:
                try:
                    async with asyncio.timeout(PATIENCE_SECONDS):
                        taken = [await anext(worker)]
                except TimeoutError as error:
                    if isinstance(error, MillpondError):
                        raise
            keys = [self._begin(message) for message in taken]
            for key, message in zip(keys, taken, strict=True):
                await self._settle(key, message, await self._do(message))

    async def _settle(self, key: Key, message: Message[Any, Any], outcome: str) -> None:
        if outcome == "ack":
            self._judge.done(key, message.offset)
        else:
            self._judge.given_back(key, message.offset)
        settlement = message.reject("no") if outcome == "reject" else getattr(message, outcome)()
        if self.knobs.awaits:
            try:
                await settlement
            except LeaseLost:
                self.world.count("worker told LeaseLost")

    def _begin(self, message: Message[Any, Any]) -> Key:
        lease = lease_of(message)
        key: Key = (lease.partition.topic_id, message.partition)
        self._judge.begun(self.worker_id, key, message.offset, lease.ticket)
        return key

    async def _do(self, message: Message[Any, Any]) -> str:
        """What becomes of it."""
        knobs, random = self.knobs, self.random
        if knobs.long_work and random.random() < knobs.long_work:
            await asyncio.sleep(LONG_SECONDS)
        elif knobs.work_seconds:
            await asyncio.sleep(random.uniform(0, 2 * knobs.work_seconds))
        if not knobs.fails:
            return "ack"
        if crc32(message.value or b"") % POISONED == 0:
            return "nack"
        return (
            random.choice(("nack", "nack", "release", "reject")) if random.random() < knobs.fails else "ack"
        )

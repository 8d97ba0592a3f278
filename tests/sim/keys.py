"""An operator pauses, purges, retries, skips, redrives and replays the keys of an ordered queue, while
workers freeze or die, brokers are killed, and finished messages expire (rules Q7, Q10, Q15 and Q24 to Q28).

Each message is known by its key and its number, and the judge sees only when handlers begin and end.
"""

from __future__ import annotations

import argparse
import asyncio
import math
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final
from unittest.mock import patch

from millpond import Client
from millpond._transport.admin import work as calls
from millpond.errors import InvalidRequest, MillpondError, OperationTimeout
from millpond.wire.companions import DEAD
from millpond.wire.feature_levels import CANCELLED_LEVEL
from millpond_broker.queues import selections
from tests.sim.cluster.script import play, within
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.world import Anomaly, World
from tests.sim.runner import Report, conclude, run_seeds

QUEUE: Final = ("hooks", "deliver")
ACTS: Final = 40
HOUR: Final = 3600
HELD_SECONDS: Final = 5.0
"""Within this time a worker begins or gives back what it has, and a stored outcome takes effect."""
FROZEN_SECONDS: Final = 25.0
"""Longer than the queue's lease."""


@dataclass
class Key:
    """What the judge knows of one key. Its messages are numbered from 0."""

    sent: int = 0
    acknowledged: set[int] = field(default_factory=set)
    begun: set[int] = field(default_factory=set)
    done: dict[int, float] = field(default_factory=dict)
    """When each message has last succeeded."""
    running: dict[object, SdkProcess] = field(default_factory=dict)
    paused_at: float = math.inf
    sent_before_pause: int = 0
    maybe_purged: int = 0
    """A purge may have covered the messages before this one."""
    purged: dict[int, float] = field(default_factory=dict)
    """From when each message must not begin."""
    failed: int | None = None
    """The message that has failed for good, and keeps its place."""
    owed: set[int] = field(default_factory=set)
    """The messages that a replay has yet to run."""
    rerun_at: float = -math.inf
    """When older messages were last reopened. They run even if a newer one blocks the key."""
    replayed: int = 0
    """A replay may have covered the messages before this one."""
    rejected: set[int] = field(default_factory=set)
    acked: set[int] = field(default_factory=set)
    """The rejected messages whose later acknowledgement is stored."""
    is_changing: bool = False
    """Whether a skip may still take effect."""
    skipped: str = ""
    """The ID of the latest skip, unless that message may have been reopened since."""
    trimmed: int = 0
    """A trim may have deleted the messages before this one."""
    has_stale_letters: bool = False
    """Whether a redrive has failed, and may have left the letters of messages that it has reopened."""


async def _interrupt(*_arguments: object, **_options: object) -> int:
    raise OperationTimeout(what="the redrive", timeout=0.0)


class Run:
    """The program of one seed."""

    def __init__(self, seed: int, world: World, client: Client) -> None:
        self._random = Random(f"keys {seed}")
        self._world = world
        self._client = client
        self._admin = client.admin
        self._keys = defaultdict[bytes, Key](Key)
        self._workers: list[SdkProcess] = []
        self._started = 0
        self._pauses_on_dead = self._random.random() < 0.5
        self._failure_share = self._random.choice((0.03, 0.1))
        self._trims = seed % 5 < 2
        if self._trims:  # more dead letters, and fewer retries that keep their messages in the log
            self._failure_share = 0.25
        self._order_of_workers: Any = "key" if seed % 2 and not self._pauses_on_dead else "none"
        self._cancelled: dict[bytes, bool] = {}
        """Keys with one message each, and whether its cancellation is certain."""
        self._anomaly: Anomaly | None = None
        self.counts = Counter[str]()

    @property
    def _now(self) -> float:
        return self._world.loop.time()

    @property
    def _settings_order(self) -> str:
        image = self._world.image
        topic = image.topics.get(image.topic_ids.get(QUEUE[0], b""))
        return "" if topic is None or QUEUE[1] not in topic.queues else topic.queues[QUEUE[1]].order

    async def play(self) -> None:
        random = self._random
        await self._admin.create_topic(QUEUE[0], partitions=random.choice((1, 2)))
        await self._admin.alter_queue(
            *QUEUE,
            order="key" if self._order_of_workers == "none" else None,
            fair=random.choice(("key", None)),
            lease=10,
            retries=[HOUR] * 5,
            on_dead="pause" if self._pauses_on_dead else "skip",
        )
        for _ in range(2):
            self._start_worker()
        await within(30, lambda: self._settings_order == "key")
        acts = [self._pause, self._resume, self._purge, self._retry, self._redrive, self._replay, self._skip]
        acts += [self._trim] * 2 if self._trims else []
        faults = [self._freeze_worker, self._kill_worker, self._kill_broker]
        async with self._client.producer() as producer:
            for _ in range(ACTS):
                await self._send(producer)
                await asyncio.sleep(random.choice((0.0, 0.05, 0.3, 3.0)))
                if random.random() < 0.12:
                    random.choice(faults)()
                act, name = random.choice(acts), self._a_key()
                with suppress(MillpondError):
                    await act(name, self._keys[name])
                    self.counts[act.__name__[1:]] += 1
                if random.random() < 0.05:
                    with suppress(MillpondError):
                        await self._cancel(producer)
                self._raise_anomaly()
            await self._drain()
            await self._check_order_without_workers(producer)
        self._raise_anomaly()
        for name, key in sorted(self._keys.items()):
            if lost := [it for it in key.acknowledged - key.done.keys() if it >= key.maybe_purged]:
                raise Anomaly("lost", f"{name!r} never got {sorted(lost)}")
            if key.owed:
                raise Anomaly("replay-missed", f"{name!r} did not get {sorted(key.owed)} again")

    def _a_key(self) -> bytes:
        return b"k%d" % self._random.randrange(4)

    async def _send(self, producer: Any) -> None:
        names = [self._a_key() for _ in range(self._random.choice((1, 4, 16)))]
        numbers = []
        for name in names:
            numbers.append(self._keys[name].sent)
            self._keys[name].sent += 1
        await producer.send_many(QUEUE[0], [b"%d" % it for it in numbers], keys=names)
        for name, number in zip(names, numbers, strict=True):
            self._keys[name].acknowledged.add(number)

    async def _drain(self) -> None:
        self._failure_share = 0.0
        await asyncio.sleep(FROZEN_SECONDS)
        for _ in range(20):
            with suppress(MillpondError):
                await self._admin.resume_queue(*QUEUE, keys=self._cancelled)
                for name, key in sorted(self._keys.items()):
                    await self._resume(name, key)
                    await self._retry(name, key)
                    await self._redrive(name, key)
                await asyncio.sleep(HELD_SECONDS)
                left = await self._admin.describe_queue(*QUEUE)
                if not left.ready + left.leased + left.waiting + left.dead:
                    return
        raise Anomaly("stalled", repr(await self._admin.describe_queue(*QUEUE)))

    async def _check_order_without_workers(self, producer: Any) -> None:
        for worker in self._workers:
            worker.crash()
        await asyncio.sleep(FROZEN_SECONDS)
        with suppress(InvalidRequest):
            await producer.send(QUEUE[0], b"0", key=self._a_key(), priority="high")
            raise Anomaly("priority-accepted", "the order has gone with the workers")

    # --- the operator -----------------------------------------------------------------------------------

    async def _pause(self, name: bytes, key: Key) -> None:
        await self._admin.pause_queue(*QUEUE, keys=[name])
        if key.paused_at == math.inf:
            key.paused_at, key.sent_before_pause = self._now, key.sent

    async def _resume(self, name: bytes, key: Key) -> None:
        key.paused_at = math.inf
        for _ in range(2):
            await self._admin.resume_queue(*QUEUE, keys=[name])

    async def _skip(self, name: bytes, key: Key) -> None:
        """The last skip is confirmed again first, which must not let the key's next failure pass."""
        if key.skipped and await self._admin.skip_message(*QUEUE, id=key.skipped):
            raise Anomaly("skipped-twice", f"the skip of {key.skipped} has taken effect again")
        for blocked in (await self._admin.describe_queue(*QUEUE, keys=[name])).blocked:
            if blocked.waits_for == "operator":
                key.failed, key.is_changing = None, True
                is_skipped = await self._admin.skip_message(*QUEUE, id=blocked.id)
                key.failed, key.is_changing = None, False
                key.skipped = blocked.id if is_skipped else ""
                self.counts["skipped messages"] += is_skipped

    async def _trim(self, name: bytes, redriven: Key) -> None:
        """Delete the messages before the first unsettled one, as retention would, and then redrive."""
        for key in self._keys.values():
            key.trimmed = key.sent
            if key.has_stale_letters:  # without its message, such a letter runs again
                key.replayed = key.sent
        connection = self._client.connection
        ends = await self._admin.list_offsets(QUEUE[0], at="end")
        for place, queue in (
            await calls.describe(connection, QUEUE[1], ends, connection.deadline(None))
        ).items():
            before = queue.oldest_offset if queue.HasField("oldest_offset") else ends[place]
            await self._admin.trim_topic(QUEUE[0], before=before, partition=place.partition)
        await self._redrive(name, redriven)

    async def _cancel(self, producer: Any) -> None:
        name = b"c%d" % len(self._cancelled)
        self._cancelled[name] = False
        is_remembered = self._world.image.feature_level >= CANCELLED_LEVEL
        await self._admin.pause_queue(*QUEUE, keys=[name])
        await producer.send(QUEUE[0], b"0", key=name)
        outcome = await self._admin.cancel_message(*QUEUE, key=name)
        self._cancelled[name] = is_remembered and outcome is not None and outcome.state == "cancelled"
        self.counts["cancelled messages"] += self._cancelled[name]
        await self._admin.resume_queue(*QUEUE, keys=[name])

    async def _purge(self, name: bytes, key: Key) -> None:
        """Nothing of a key that waits may begin once its purge has. Other keys run until it takes effect."""
        queue = await self._admin.describe_queue(*QUEUE, keys=[name])
        waits = {it.waits_for for it in queue.blocked if it.partition.topic == QUEUE[0]}
        is_blocked = not queue.leased and not waits.isdisjoint(("retry", "operator"))
        key.maybe_purged, key.failed = key.sent, None
        key.owed.clear()
        # A replayed message that a lost worker holds stays unfinished for a while, and is not replayed again.
        key.done |= {number: self._now for number in key.done if number < key.replayed}
        if is_blocked and not queue.ready and self._now > key.rerun_at + HELD_SECONDS:
            key.purged = dict.fromkeys(key.acknowledged, self._now)
        try:
            await self._admin.purge(*QUEUE, keys=[name])
        except MillpondError:
            key.purged = {}
            raise
        key.purged = dict.fromkeys(key.acknowledged, self._now + HELD_SECONDS) | key.purged
        key.failed = None

    async def _retry(self, name: bytes, _key: Key) -> None:
        await self._admin.retry_now(*QUEUE, keys=[name])

    async def _redrive(self, name: bytes, key: Key) -> None:
        key.purged = {}
        key.rerun_at, key.skipped, key.has_stale_letters = math.inf, "", True
        try:
            if self._failure_share and self._random.random() < 0.3:
                self.counts["interrupted redrives"] += 1
                with patch.object(calls, "change_seen", _interrupt):  # before it discards the letters
                    await self._admin.redrive(*QUEUE, keys=[name])
            await self._admin.redrive(*QUEUE, keys=[name])
            key.has_stale_letters = False
        finally:
            key.rerun_at = self._now

    async def _replay(self, name: bytes, key: Key) -> None:
        key.purged, key.replayed, key.skipped = {}, key.sent, ""
        old = {number: at for number, at in key.done.items() if at < self._now - 2 * FROZEN_SECONDS}
        await self._admin.replay(*QUEUE, since=0, keys=[name, *self._cancelled])
        key.rerun_at = self._now
        key.owed |= {number for number, at in old.items() if key.done[number] == at and number >= key.trimmed}

    # --- faults -----------------------------------------------------------------------------------------

    def _freeze_worker(self) -> None:
        self.counts["frozen workers"] += 1
        self._excuse(worker := self._random.choice(self._workers))
        worker.pause(FROZEN_SECONDS)

    def _kill_worker(self) -> None:
        self.counts["killed workers"] += 1
        self._excuse(worker := self._workers.pop(0))
        worker.crash()
        self._start_worker()

    def _excuse(self, worker: SdkProcess) -> None:
        for key in self._keys.values():
            key.running = {call: it for call, it in key.running.items() if it is not worker}

    def _kill_broker(self) -> None:
        if self._world.is_whole():
            self.counts["killed brokers"] += 1
            host = self._world.hosts[self._random.choice(sorted(self._world.hosts))]
            host.kill()
            self._world.loop.call_later(self._random.choice((1.0, 8.0)), host.start)

    # --- workers ----------------------------------------------------------------------------------------

    def _start_worker(self) -> None:
        self._started += 1
        process = SdkProcess(self._world, 100 + self._started, f"worker{self._started}")

        async def work(client: Client) -> None:
            async with client.worker(
                QUEUE[0], group=QUEUE[1], concurrency=4, order=self._order_of_workers
            ) as worker:
                await worker.run(partial(self._handle, process))

        process.run(work)
        self._workers.append(process)

    async def _handle(self, process: SdkProcess, message: Any) -> None:
        if message.key in self._cancelled:
            if self._cancelled[message.key]:
                self._anomaly = self._anomaly or Anomaly("cancelled-delivered", repr(message.key))
            return
        is_letter = f"{DEAD}group" in message.headers
        self.counts["letters with borrowed keys"] += is_letter
        key, number, call = self._keys[message.key], int(message.value), object()
        self._judge_begin(message.key, key, number)
        key.begun.add(number)
        key.running[call] = process
        try:
            await asyncio.sleep(*self._random.choices((0.001, 0.01, 0.1, 1.5), (6, 6, 6, 1)))
        finally:
            is_excused = key.running.pop(call, None) is None
        if self._random.random() >= self._failure_share:
            key.done[number] = self._now
            key.owed.discard(number)
            key.failed = None if key.failed == number else key.failed
            if number in key.rejected:
                with suppress(MillpondError):
                    await message.ack()
                    key.acked.add(number)
        elif self._random.random() < (0.05 if self._trims else 0.5):
            message.nack()
        else:
            message.reject("broken")
            key.rejected.add(number)
            is_settled = number < key.maybe_purged or number in key.done or is_excused or key.is_changing
            if self._pauses_on_dead and not (is_settled or is_letter):
                key.failed = number

    def _judge_begin(self, name: bytes, key: Key, number: int) -> None:
        is_first_time = number not in key.begun and number >= key.maybe_purged
        was_held = number < key.sent_before_pause and self._now < key.paused_at + HELD_SECONDS
        broken = {
            "overlap": bool(key.running),
            "redriven-twice": number in key.acked and number >= key.replayed,
            "paused-delivered": key.paused_at <= self._now and not was_held,
            "purged-delivered": key.purged.get(number, math.inf) <= self._now,
            "out-of-order": is_first_time and number > key.maybe_purged and number - 1 not in key.begun,
            "failure-passed": is_first_time and key.failed is not None,
        }
        for promise in (promise for promise, is_broken in broken.items() if is_broken):
            self._anomaly = self._anomaly or Anomaly(promise, f"{name!r} began {number} at {self._now:.3f}")

    def _raise_anomaly(self) -> None:
        if self._anomaly is not None:
            raise self._anomaly


def run(seed: int) -> Counter[str]:
    """Run one seed, and return how often each thing happened. Raises Anomaly."""
    counts = Counter[str]()

    async def scenario(world: World, client: Client) -> None:
        program = Run(seed, world, client)
        await program.play()
        counts.update(program.counts)

    brokers = 3 if seed % 3 == 0 else 1
    with patch.object(selections, "TOGETHER", 3):  # so that a purge takes several steps
        play(scenario, brokers=brokers, voters=brokers, seed=seed)
    return counts


def report_of(seed: int) -> Report:
    try:
        return Report(seed, (), run(seed))
    except Anomaly as found:
        return Report(seed, (found.name, found.detail), Counter())
    except (MillpondError, AssertionError, TimeoutError) as error:
        return Report(seed, ("exception", repr(error)), Counter())


def main(options: argparse.Namespace) -> int:
    return conclude(run_seeds(report_of, options), options)

"""The backend for a directory that this process holds: an embedded queue for each lane, and one for the keys.

The embedded queue blocks, so its calls run in threads, where they share their syncs. There is no broker, so
this process also runs the owner of all jobs.

`sharing` opens a `DirectoryPort`, and passes it the calls of this process and of all others.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias, TypeVar

from millpond._jobs.backend_types import Found, Outgoing, Place, Put, Stored, Withdrawal
from millpond._jobs.call import encode, headers_of
from millpond._jobs.host import JobOwner
from millpond._jobs.owner.change import Partition, Write
from millpond._jobs.owner.commands import (
    Answer,
    Command,
    Enqueue,
    Hold,
    Later,
    Sighting,
    decode_client_command,
    sighting_of,
)
from millpond._jobs.owner.effects import Produce
from millpond._jobs.ownership import MessageName
from millpond._jobs.sizes import BESIDE_VALUE_BYTES, VALUE_BYTES_CEILING
from millpond._jobs.status import JOB, decode_status
from millpond.runner import Runner
from millpond.tasks._rules.port import Repeated, Written
from millpond.tasks._rules.releases import is_declaration_key
from millpond.tasks.backends.base import (
    CANCEL_SECONDS,
    CONCURRENCY_MAX,
    LOST_WAITS,
    Handler,
    LaneWorker,
    RealPort,
    found_of,
    stored_after,
    stored_of,
    writes_of,
)
from millpond.tasks.backends.names import LANE, lane_in
from millpond.wire.companions import Priority
from millpond.wire.errors import (
    ClientClosed,
    InternalError,
    MillpondError,
    OperationTimeout,
    Outcome,
    PartialDelivery,
)
from millpond.wire.jobs import is_follow_up
from millpond.wire.needs import Need
from millpond.wire.records.record import TopicPartition

T = TypeVar("T")

GROUP: Final = "tasks"
"""The group of each lane's queue."""
STATE: Final = "state"
"""The subdirectory with the keys."""
THREADS: Final = 16
PAGE: Final = 5000
"""The most messages, or writes of keys, in one page."""
SCHEDULED_PAGE: Final = 1000
"""The most scheduled messages in one page. None is produced while a page is read."""
RECORDS_CONFIG: Final = {"record_bytes_max": VALUE_BYTES_CEILING + BESIDE_VALUE_BYTES}
"""The holder takes the values of all processes, whose `value_bytes_max` may be higher than its own."""
LANE_CONFIG: Final = {**RECORDS_CONFIG, "retention_ms": 86_400_000, "segment_ms": 86_400_000}
"""Settled messages are deleted within two days. Statuses stay for as long as their `keep` says."""
UNUSED_SECONDS: Final = 60.0
"""This long after opening the directory, the holder also opens the lanes that nobody has used, so that
retention deletes their old messages.
"""

_log: Final = logging.getLogger("millpond")

Offsets: TypeAlias = dict[str, int]
"""Where the next page of a queue begins, by the topic of each of its logs."""


class DirectoryPort(RealPort):
    """The port of the process that holds the directory. Raises DirectoryInUse if another one does."""

    def __init__(self, path: Path, timeout: float = 30.0) -> None:
        from millpond.embedded._reserved import open_with_reserve, reserve_of  # noqa: PLC0415 - it loads the server package

        self._path = path
        self._timeout = timeout
        self._open = open_with_reserve
        self._stack = ExitStack()
        config: dict[str, str | int] = {**RECORDS_CONFIG, "cleanup_policy": "compact", "key_index": "true"}
        self._state = self._stack.enter_context(self._open(path / STATE, config))
        self._reserve = reserve_of(self._state)
        self._table = self._state.table(lazy=True)
        self._queues: dict[str, Any] = {}
        """The open embedded queues, by lane."""
        self._threads = Runner[Callable[[], Any], Any](lambda call: call(), concurrency=THREADS)
        self._waiting: dict[str, set[asyncio.Event]] = {}
        """By key: an event for each call of `wait`, which a write of that key sets."""
        self.owner = JobOwner(_OwnerHost(self, self._apply))
        self.owner.start_timers()
        self._opening = asyncio.get_running_loop().call_later(UNUSED_SECONDS, self._open_unused_lane, set())

    def _open_unused_lane(self, tried: set[str]) -> None:
        """Open one unused lane, and plan the next for a later turn, since opening blocks the event loop."""
        unused = set(self._stored_lanes()) - self._queues.keys() - tried
        if not unused:
            return
        lane = min(unused)
        self._opening = asyncio.get_running_loop().call_later(0, self._open_unused_lane, tried | {lane})
        try:
            self._queue(lane)
        except MillpondError as error:
            _log.warning("the old messages of queue %s in %s stay: %s", lane, self._path, error)

    async def _in_thread(self, call: Callable[[], T]) -> T:
        result: T = await self._threads.call(call)
        return result

    def _queue(self, lane: str) -> Any:
        """Return the embedded queue of a lane, which is opened or created at its first use."""
        if lane not in self._queues:
            queue = self._open(self._path / f"{LANE}{lane}", LANE_CONFIG)
            self._queues[lane] = self._stack.enter_context(queue)
            # A worker that takes no jobs is opened and closed, for two reasons. It makes the group known, and
            # retention spares what a known group has not settled. And the first worker's options decide which
            # jobs count an attempt if the last process has died: with this concurrency, all that had begun.
            queue.worker(GROUP, CONCURRENCY_MAX, LOST_WAITS, priorities="background").close()
        return self._queues[lane]

    async def close(self) -> None:
        self._opening.cancel()
        await self.owner.stop(ClientClosed(what="app", outcome=Outcome.UNKNOWN))
        await self._threads.close()
        self._stack.close()

    # --- queues -----------------------------------------------------------------------------------------

    async def append(self, messages: list[Outgoing]) -> None:
        has_follow_up = any(is_follow_up(message.value) for message in messages)
        need: Need = "follow-ups" if has_follow_up else "new work"
        self._reserve.check(sum(len(message.value) for message in messages), need)
        await self.produce(messages)

    async def produce(self, messages: list[Outgoing]) -> None:
        """Append messages without checking for space, so that they may use the disk's reserve."""
        groups: dict[tuple[str, Priority], list[Outgoing]] = {}
        for message in messages:
            if not message.delay_ms:
                groups.setdefault((message.lane, message.priority), []).append(message)
        works = [self._send(lane, priority, group) for (lane, priority), group in groups.items()]
        delayed = [message for message in messages if message.delay_ms]
        works += [self._schedule(message, delay=message.delay_ms / 1000) for message in delayed]
        await self.together(works)

    async def _send(self, lane: str, priority: Priority, messages: list[Outgoing]) -> None:
        """Produce messages, with one call of the embedded queue for all that have the same headers."""
        queue = self._queue(lane)
        groups: dict[tuple[tuple[str, bytes], ...], list[tuple[bytes, bytes]]] = {}
        for message in messages:
            headers = tuple((headers_of(message.value) or {}).items())
            groups.setdefault(headers, []).append((message.key.encode(), message.value))
        sends = (
            partial(queue.produce_many, pairs, priority=priority, headers=dict(headers) or None)
            for headers, pairs in groups.items()
        )
        await self.together([self._in_thread(send) for send in sends])

    async def _schedule(self, message: Outgoing, **when: Any) -> None:
        lane, key, value, priority, _ = message
        queue = self._queue(lane)
        await self._in_thread(
            lambda: queue.schedule(
                key.encode(), value, id=key, priority=priority, headers=headers_of(value), **when
            )
        )

    async def repeat(self, message: Outgoing, when: Repeated) -> None:
        await self._schedule(message, **when._asdict())

    async def unschedule(self, lane: str, key: str) -> bool:
        queue = self._queue(lane)
        return await self._in_thread(lambda: bool(queue.cancel(key)))

    async def unschedule_many(self, lane: str, keys: list[str]) -> list[str]:
        return list(await self._with_scheduler(lane, lambda scheduler: scheduler.cancel(keys)))

    async def _with_scheduler(self, lane: str, function: Callable[[Any], T]) -> T:
        queue = self._queue(lane)
        result: T = await self._in_thread(lambda: queue._with_scheduler(function))  # noqa: SLF001 - it is not for programs
        return result

    async def find(self, lane: str, key: str) -> Found | None:
        queue = self._queue(lane)

        def find() -> Found | None:
            if (scheduled := queue.find_scheduled(key)) is not None:
                return Found("scheduled", scheduled.value or b"")
            message = queue.find_message(GROUP, key=key.encode())
            return None if message is None else found_of(message)

        return await self._in_thread(find)

    async def withdraw(self, lane: str, key: str) -> Withdrawal:
        queue = self._queue(lane)
        await self.find(lane, key)  # which waits for a scheduled message that is being produced
        answer = await self._in_thread(
            lambda: queue.cancel_message(GROUP, key=key.encode(), wait=CANCEL_SECONDS)
        )
        if answer is None:  # the queue has no such message
            return Withdrawal(is_cancelled=False, may_have_run=True)
        return Withdrawal(answer.state == "cancelled", answer.may_have_run)

    async def discard(self, lane: str, key: str) -> None:
        """Cancel a message, or remove its dead letter. Only a redrive finds a dead letter by its key, so that
        is redriven first.
        """
        queue = self._queue(lane)
        await self._in_thread(lambda: queue._redrive_newest(GROUP, key.encode()))  # noqa: SLF001 - ours
        await self._in_thread(lambda: queue.cancel_message(GROUP, key=key.encode(), wait=0))

    async def retry_now(self, lane: str, key: str) -> None:
        queue = self._queue(lane)
        await self._in_thread(lambda: queue._retry_now(GROUP, key.encode()))  # noqa: SLF001 - only for jobs

    async def purge(self, lane: str) -> int:
        queue = self._queue(lane)
        return await self._in_thread(lambda: int(queue.purge(GROUP, state="dead")))

    async def lanes(self) -> list[str]:
        return self._stored_lanes()

    def _stored_lanes(self) -> list[str]:
        lanes = [lane_in(child.name) for child in sorted(self._path.iterdir())]
        return [lane for lane in lanes if lane is not None]

    async def peek(self, lane: str, place: Place, limit: int) -> list[Found]:
        queue = self._queue(lane)
        if place == "scheduled":
            scheduled = await self._in_thread(lambda: queue.list_scheduled(limit=limit, values=True))
            return [Found(place, message.value or b"") for message in scheduled]
        messages = await self._in_thread(lambda: queue.peek(GROUP, state=place, limit=limit))
        return [found_of(message) for message in messages]

    async def peek_after(
        self, lane: str, place: Place, after: Offsets | None
    ) -> tuple[list[Found], Offsets | None]:
        """Return a page of messages, and where the next begins if there may be one."""
        if place == "scheduled":
            scheduled, rest = await self.recent_after(lane, place, after, 0)
            return [found for found, _ in scheduled], rest
        queue = self._queue(lane)
        offsets = dict(after or {})
        starts = {TopicPartition(topic, 0): offset for topic, offset in offsets.items()}
        messages = await self._in_thread(lambda: queue.peek(GROUP, state=place, limit=PAGE, after=starts))
        for record in (message.record for message in messages):
            offsets[record.topic] = max(offsets.get(record.topic, 0), record.offset + 1)
        next_page = offsets if len(messages) == PAGE else None
        return [found_of(message) for message in messages], next_page

    async def recent_after(
        self, lane: str, place: Place, after: Offsets | None, since_ms: int
    ) -> tuple[list[Written], Offsets | None]:
        """As `Port.recent`, with types that other processes can decode."""
        if place == "scheduled":
            end = sys.maxsize if after is None else after[place]
            values, rest = await self._with_scheduler(
                lane, lambda it: it.recent(end, since_ms, SCHEDULED_PAGE)
            )
            return [(Found(place, value), at_ms) for value, at_ms in values], {place: rest} if rest else None
        queue = self._queue(lane)
        recent = partial(queue._with_messages, queue._messages.recent, GROUP, place, after, since_ms)  # noqa: SLF001 - it is not for programs
        messages, ends = await self._in_thread(recent)
        return [(found_of(message), message.record.timestamp) for message in messages], ends

    async def written_ms(self, lane: str, key: str) -> int:
        if delayed_at_ms := await self._with_scheduler(lane, lambda it: it.delayed_at_ms(key)):
            return int(delayed_at_ms)
        queue = self._queue(lane)
        message = await self._in_thread(lambda: queue.find_message(GROUP, key=key.encode()))
        return 0 if message is None else int(message.record.timestamp)

    async def count(self, lane: str) -> dict[Place, int]:
        queue = self._queue(lane)
        counts = await self._in_thread(lambda: queue.describe(GROUP))
        return {
            "ready": counts.ready,
            "leased": counts.leased,
            "waiting": counts.waiting,
            "dead": counts.dead,
        }

    # --- keys -------------------------------------------------------------------------------------------

    async def get(self, keys: list[str]) -> list[Stored]:
        """As on a cluster, the read of a tentative record waits for the owner's decision (rule J1)."""
        values = await self._read(keys)
        for index, key in enumerate(keys):
            while _is_tentative(key, values[index]):
                changed = await self.wait(key, values[index].version, self._timeout)
                if changed is None:
                    raise OperationTimeout(what="reading a job that is being enqueued", timeout=self._timeout)
                values[index] = changed
        return values

    async def _read(self, keys: list[str]) -> list[Stored]:
        entries = await self._in_thread(lambda: self._table.get_many([key.encode() for key in keys]))
        return [stored_of(entry) for entry in entries]

    async def put(self, writes: list[Put]) -> list[Stored]:
        table_writes = writes_of(writes)
        # A worker's declaration needs no check for space, so that a worker can start on a full disk.
        results = [write for write in writes if not is_declaration_key(write.key)]
        values = [write.value for write in results if write.value is not None]
        if values:
            self._reserve.check(sum(map(len, values)), "results")
        try:
            return stored_after(writes, await self._in_thread(lambda: self._table.set_many(table_writes)))
        except PartialDelivery as error:  # callers repeat all writes anyway, so the cause tells them more
            raise next(iter(error.failed.values())) from None
        finally:
            self._wake(write.key for write in writes)

    def _wake(self, keys: Iterable[str]) -> None:
        for key in keys:
            for changed in self._waiting.get(key, ()):
                changed.set()

    async def ask(self, commands: list[tuple[str, bytes]]) -> list[bytes]:
        decoded = [decode_client_command(command) for _, command in commands]
        for command in decoded:
            if isinstance(command, Enqueue | Hold):  # create the job's lane now, so that lists know it
                self._queue(command.call.lane)
        answers = await self.owner.ask(decoded)
        until = asyncio.get_running_loop().time() + self._timeout
        while unanswered := [index for index, answer in enumerate(answers) if isinstance(answer, Later)]:
            if asyncio.get_running_loop().time() >= until:
                raise OperationTimeout(what="a command about a job", timeout=self._timeout)
            later_answers = await self.owner.ask([decoded[index] for index in unanswered])
            for index, answer in zip(unanswered, later_answers, strict=True):
                answers[index] = answer
        return [encode(answer) for answer in answers]

    async def _apply(self, change: Callable[[Partition], Sequence[Write]]) -> None:
        """Store the writes that the owner decides on, and wake those who wait for their keys."""
        writes: list[Write] = []

        def noting(partition: Partition) -> Sequence[Write]:
            writes.extend(change(partition))
            return writes

        try:
            await self._in_thread(lambda: self._table._apply(noting))  # noqa: SLF001 - it is not for programs
        finally:
            self._wake(write.key for write in writes)

    async def wait(self, key: str, version: int, seconds: float) -> Stored | None:
        """Wait for a key to change. All writes pass through this port and wake the waiters, so a waiting
        caller needs no thread.
        """
        waiting = self._waiting.setdefault(key, set())
        changed = asyncio.Event()
        waiting.add(changed)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while True:
                        (stored,) = await self._read([key])
                        if stored.version != version:
                            return stored
                        await changed.wait()
                        changed.clear()
            return None
        finally:
            waiting.discard(changed)
            if not waiting:
                del self._waiting[key]

    async def owners(self) -> list[str]:
        return ["any"]  # a directory has one owner, so any id belongs to it

    # --- workers ----------------------------------------------------------------------------------------

    @asynccontextmanager
    async def open_worker(
        self, lane: str, concurrency: int, rate: float | None, fair: str | None, *, handlers: int
    ) -> AsyncIterator[LaneWorker]:
        queue = self._queue(lane)
        worker = queue._lane_worker(GROUP, concurrency, LOST_WAITS, rate=rate, fair=fair, handlers=handlers)  # noqa: SLF001 - it is not for programs
        try:
            yield _DirectoryWorker(worker, self._in_thread)
        finally:
            await self._in_thread(worker.close)


def _is_tentative(key: str, stored: Stored) -> bool:
    """Whether a key has the record of a new job that its owner may still remove (rule J1)."""
    if stored.value is None or not key.startswith(JOB):
        return False
    if b'"phase":"held"' not in stored.value:  # other statuses need not be decoded
        return False
    return decode_status(stored.value).is_tentative


class _OwnerHost(RealPort):
    """The directory, as the `Host` of the owner of its jobs."""

    def __init__(
        self, port: DirectoryPort, apply: Callable[[Callable[[Partition], Sequence[Write]]], Awaitable[None]]
    ) -> None:
        self._port = port
        self._apply = apply
        self._to_produce: list[Outgoing] = []
        """The messages that the owner has asked for in this turn of the event loop."""
        self._produced: asyncio.Future[MillpondError | None] | None = None
        """Ends when those are appended, with the error if there is one."""

    async def apply(self, change: Callable[[Partition], Sequence[Write]]) -> asyncio.Future[None]:
        await self._apply(change)
        committed = asyncio.get_running_loop().create_future()
        committed.set_result(None)  # a write to the directory is durable when it returns
        return committed

    async def preload(self, _version: int, _size_bytes: int) -> None:
        pass  # the directory is read in threads, which may wait for the disk

    async def produce(self, request: Produce) -> str:
        """Append a job's message. The first request in a turn of the event loop appends the messages of all,
        so that they share a batch.
        """
        self._to_produce.append(request.message)
        if self._produced is None:
            await self._produce_for_all()
        elif (failure := await asyncio.shield(self._produced)) is not None:
            raise failure
        return ""

    async def _produce_for_all(self) -> None:
        """Append the messages of this turn. However this ends, the other requests learn the outcome."""
        produced = self._produced = asyncio.get_running_loop().create_future()
        messages = self._to_produce
        try:
            try:
                await asyncio.sleep(0)
            finally:
                self._to_produce = []
                self._produced = None
            await self._port.produce(messages)
        except MillpondError as error:
            if len(messages) > 1:  # some of them may have been appended
                error.outcome = Outcome.UNKNOWN
            produced.set_result(error)
            raise
        except BaseException as error:  # of any kind, also a cancellation; it is raised again
            produced.set_result(InternalError(reason=f"appending a batch has ended with {error!r}"))
            raise
        produced.set_result(None)

    async def find(self, message: MessageName) -> Sighting | None:
        """Find a job's message. A directory loses none, so one that is gone was settled, and retention has
        removed it.
        """
        found = await self._port.find(message.lane, message.key)
        if found is None:
            return Sighting("settled")
        if found.place == "scheduled":
            return None
        return sighting_of(found)

    async def withdraw(self, message: MessageName) -> Withdrawal:
        return await self._port.withdraw(message.lane, message.key)

    async def discard(self, message: MessageName) -> None:
        await self._port.discard(message.lane, message.key)

    async def send(self, commands: Sequence[Command]) -> list[Answer]:
        return await self._port.owner.ask(commands)


class _DirectoryWorker:
    """An embedded worker, as a `LaneWorker`."""

    def __init__(self, worker: Any, in_thread: Callable[[Callable[[], None]], Awaitable[None]]) -> None:
        self._worker = worker
        self._in_thread = in_thread

    async def run(self, handler: Handler, grace: float, /) -> None:
        await self._worker.run_async(handler, grace)

    def pause(self, is_paused: bool, /) -> None:
        self._worker._pause(is_paused)  # noqa: SLF001 - it is not for programs

    def look_ahead(self, is_wanted: bool, /) -> None:
        """Prefetching is harmless here, since the directory records which messages have begun."""

    def hold_at_most(self, messages: int, /) -> None:
        self._worker._hold_at_most(messages)  # noqa: SLF001 - as above

    async def flush(self) -> None:
        await self._in_thread(self._worker._flush)  # noqa: SLF001 - as above

    def health_problems(self) -> list[str]:
        return list(self._worker.troubles())

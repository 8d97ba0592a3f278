"""Jobs in a directory that this process holds: an embedded queue for each lane, and one for the keys.

The embedded queue blocks, so its calls run in threads, where they share their syncs.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any, Final, TypeVar

from millpond._core.tasks.call import headers_of
from millpond._core.tasks.port import Found, History, Outgoing, Place, Put, Repeated, Stored, Withdrawal
from millpond.runner import Runner
from millpond.tasks.backends.base import (
    CANCEL_SECONDS,
    CONCURRENCY_MAX,
    LOST_WAITS,
    Handler,
    RealPort,
    Taker,
    found_of,
    stored_after,
    stored_of,
    writes_of,
)
from millpond.tasks.backends.names import LANE, lane_in
from millpond.wire.companions import Priority
from millpond.wire.errors import InvalidRequest

T = TypeVar("T")

GROUP: Final = "tasks"
STATE: Final = "state"
THREADS: Final = 16
PAGE: Final = 5000
READINGS_MAX: Final = 16
"""How many histories can be read at a time."""


class DirectoryPort(RealPort):
    """The port of the process that holds the directory. Raises DirectoryInUse if another one does."""

    def __init__(self, path: Path) -> None:
        from millpond import embedded  # noqa: PLC0415 - it loads the server package

        self._path = path
        self._open = embedded.open
        self._stack = ExitStack()
        config = {"cleanup_policy": "compact", "key_index": "true"}
        self._state = self._stack.enter_context(embedded.open(path / STATE, partitions=1, config=config))
        self._table = self._state.table(lazy=True)
        self._queues: dict[str, Any] = {}
        self._threads = Runner[Callable[[], Any], Any](lambda call: call(), concurrency=THREADS)
        self._waiting: dict[str, set[asyncio.Event]] = {}
        self._readings: dict[int, Iterator[Any]] = {}
        self._numbers = count(1)

    async def _in_thread(self, call: Callable[[], T]) -> T:
        result: T = await self._threads.call(call)
        return result

    def _queue(self, lane: str) -> Any:
        if lane not in self._queues:
            # A day after all have been settled, messages go. Statuses stay for as long as their `keep` says.
            queue = self._open(
                self._path / f"{LANE}{lane}", partitions=1, config={"retention_ms": 86_400_000}
            )
            self._queues[lane] = self._stack.enter_context(queue)
            # Retention spares what a known group has not settled. The terms of this first worker also decide
            # which jobs count an attempt if the last process has died: all that had begun. It wants no jobs.
            queue.worker(GROUP, CONCURRENCY_MAX, LOST_WAITS, priorities="background").close()
        return self._queues[lane]

    async def close(self) -> None:
        await self._threads.close()
        self._stack.close()

    # --- queues -----------------------------------------------------------------------------------------

    async def append(self, messages: list[Outgoing]) -> None:
        groups: dict[tuple[str, Priority], list[Outgoing]] = {}
        for each in messages:
            if not each.delay_ms:
                groups.setdefault((each.lane, each.priority), []).append(each)
        works = [self._send(lane, priority, group) for (lane, priority), group in groups.items()]
        await self.together(
            works + [self._schedule(it, delay=it.delay_ms / 1000) for it in messages if it.delay_ms]
        )

    async def _send(self, lane: str, priority: Priority, messages: list[Outgoing]) -> None:
        queue = self._queue(lane)
        groups: dict[tuple[tuple[str, bytes], ...], list[tuple[bytes, bytes]]] = {}
        for each in messages:
            headers = tuple((headers_of(each.value) or {}).items())
            groups.setdefault(headers, []).append((each.key.encode(), each.value))
        sends = (
            partial(queue.produce_many, pairs, priority=priority, headers=dict(headers) or None)
            for headers, pairs in groups.items()
        )
        await self.together([self._in_thread(send) for send in sends])

    async def _schedule(self, message: Outgoing, **when: Any) -> None:
        queue, (_, key, value, priority, _) = self._queue(message.lane), message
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
        await self.find(lane, key)  # which waits for a scheduled message that is being posted
        done = await self._in_thread(
            lambda: queue.cancel_message(GROUP, key=key.encode(), wait=CANCEL_SECONDS)
        )
        return Withdrawal(done is not None and done.state == "cancelled", done is None or done.may_have_run)

    async def redrive(self, lane: str, key: str) -> bool:
        queue = self._queue(lane)
        return await self._in_thread(lambda: bool(queue.redrive(GROUP, key=key.encode())))

    async def purge(self, lane: str) -> int:
        queue = self._queue(lane)
        return await self._in_thread(lambda: int(queue.purge(GROUP, state="dead")))

    async def lanes(self) -> list[str]:
        return [lane for each in sorted(self._path.iterdir()) if (lane := lane_in(each.name)) is not None]

    async def peek(self, lane: str, place: Place, limit: int) -> list[Found]:
        queue = self._queue(lane)
        if place == "scheduled":
            scheduled = await self._in_thread(lambda: queue.list_scheduled(limit=limit, values=True))
            return [Found(place, each.value or b"") for each in scheduled]
        return [
            found_of(it) for it in await self._in_thread(lambda: queue.peek(GROUP, state=place, limit=limit))
        ]

    async def count(self, lane: str) -> dict[Place, int]:
        queue = self._queue(lane)
        found = await self._in_thread(lambda: queue.describe(GROUP))
        return {"ready": found.ready, "leased": found.leased, "waiting": found.waiting, "dead": found.dead}

    # --- keys -------------------------------------------------------------------------------------------

    async def get(self, keys: list[str]) -> list[Stored]:
        entries = await self._in_thread(lambda: self._table.get_many([key.encode() for key in keys]))
        return [stored_of(entry) for entry in entries]

    async def put(self, writes: list[Put]) -> list[Stored]:
        given = writes_of(writes)
        try:
            return stored_after(writes, await self._in_thread(lambda: self._table.set_many(given)))
        finally:
            for write in writes:
                for changed in self._waiting.get(write.key, ()):
                    changed.set()

    async def wait(self, key: str, version: int, seconds: float) -> Stored | None:
        """All writes pass through `put`, so a waiting caller needs no thread."""
        waiting = self._waiting.setdefault(key, set())
        waiting.add(changed := asyncio.Event())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while (stored := (await self.get([key]))[0]).version == version:
                        await changed.wait()
                        changed.clear()
                    return stored
            return None
        finally:
            waiting.discard(changed)
            if not waiting:
                del self._waiting[key]

    async def history(self, cursor: list[int] | None) -> History:
        """Read the log from its beginning. A cursor is the number of a reading that has begun."""
        if cursor is not None and cursor[0] not in self._readings:
            raise InvalidRequest(reason="the listing was interrupted; try again")
        records = self._state.consume(GROUP, timeout=0) if cursor is None else self._readings.pop(cursor[0])
        page = await self._in_thread(lambda: list(islice(records, PAGE)))
        writes = [((it.key or b"").decode(errors="replace"), Stored(it.value, it.offset + 1)) for it in page]
        if len(page) < PAGE:
            return History(writes, None)
        self._readings[number := next(self._numbers)] = records
        if len(self._readings) > READINGS_MAX:
            del self._readings[min(self._readings)]
        return History(writes, [number])

    # --- workers ----------------------------------------------------------------------------------------

    @asynccontextmanager
    async def taker(
        self, lane: str, concurrency: int, rate: float | None, fair: str | None
    ) -> AsyncIterator[Taker]:
        worker = self._queue(lane).worker(GROUP, concurrency, LOST_WAITS, rate=rate, fair=fair)
        try:
            yield _Taker(worker, self._in_thread)
        finally:
            await self._in_thread(worker.close)


class _Taker:
    """An embedded worker, as a `Taker`."""

    def __init__(self, worker: Any, in_thread: Callable[[Callable[[], None]], Awaitable[None]]) -> None:
        self._worker, self._in_thread = worker, in_thread

    async def run(self, handler: Handler, grace: float, /) -> None:
        await self._worker.run_async(handler, grace)

    def pause(self, is_paused: bool, /) -> None:
        self._worker._pause(is_paused)  # noqa: SLF001 - it is not for programs

    def look_ahead(self, is_wanted: bool, /) -> None:
        """Prefetching is harmless here, since the directory records which messages have begun."""

    async def flush(self) -> None:
        await self._in_thread(self._worker._flush)  # noqa: SLF001 - as above

    def troubles(self) -> list[str]:
        return list(self._worker.troubles())

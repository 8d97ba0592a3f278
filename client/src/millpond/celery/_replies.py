"""Implements the reply queues of the result backend `rpc://`.

Celery declares one such queue for each thread, and never closes any. So a reply queue has neither a topic nor
a thread of its own. Workers send results to the topic of the default exchange. One thread of the caller's
process reads that topic, and keeps the results that are meant for the process's queues.

A result leaves its queue only when a caller waits for it, since a new thread may get the queue of a dead
thread.

`session` closes the queues.
"""

from __future__ import annotations

import math
import threading
import time
import zlib
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakSet

from millpond.celery import exchanges
from millpond.celery._consumer_threads import POLL_SECONDS, Feed, Inbox, Window, fail
from millpond.celery._positions import Position, reached, resumed
from millpond.celery.queues import Arrival, Verdict
from millpond.celery.session import CelerySession, log
from millpond.errors import OffsetOutOfRange, UnknownTopic

if TYPE_CHECKING:
    from millpond import Record

QUEUES_MAX: Final = 20_000
"""With more reply queues than this, a process forgets the least recently used one."""
RESULTS_MAX: Final = 100_000
"""With this many unclaimed results, a process drops the oldest for each new one."""
BYTES_MAX: Final = 16 * 2**20
"""The most bytes of results in memory. Of a further result only the offset is kept, and the result is read
again when it is asked for.
"""


class _Place(NamedTuple):
    """Identifies a result. The offset alone would not: after a loss of records, or in a topic that was
    created again, another result may have the same offset.
    """

    offset: int
    checksum: int

    @classmethod
    def of(cls, record: Record[Any, Any]) -> _Place:
        return cls(record.offset, zlib.crc32(record.value or b"", zlib.crc32(record.key or b"")))


@dataclass
class _Queue:
    expires_at: float = math.inf
    places: deque[_Place] = field(default_factory=deque)
    feeds: WeakSet[ReplyFeed] = field(default_factory=WeakSet)
    """Weak, so that the connection of a dead thread is collected."""


class Replies:
    """The reply queues of one process. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._queues: OrderedDict[str, _Queue] = OrderedDict()
        """By name, in the order of their latest declarations."""
        self._results: OrderedDict[_Place, tuple[_Queue, bytes]] = OrderedDict()
        """Exactly the results that are in the queues, oldest first. The value is empty beyond `BYTES_MAX`."""
        self._bytes = 0
        self._has_warned = False
        self._reader: _Reader | None = None
        self._next: Position | None = None
        """Where a new reader continues after the previous one has failed."""

    def __contains__(self, name: str) -> bool:
        return name in self._queues

    @property
    def is_reading(self) -> bool:
        return self._reader is not None

    def declare(self, session: CelerySession, name: str, expires: float | None) -> None:
        """Keep a queue's results from now on, until it has been unused for `expires` seconds."""
        if self._reader is None:
            self._start(session)
        with self._lock:
            self._queues[name] = queue = self._queues.get(name) or _Queue()
            self._queues.move_to_end(name)
            queue.expires_at = time.monotonic() + (expires or math.inf)
            self._forget_unused(spared=queue)

    def subscribe(self, feed: ReplyFeed) -> None:
        with self._lock:
            self._queues.setdefault(feed.queue, _Queue()).feeds.add(feed)
        feed.wake()

    def receive(self, session: CelerySession, name: str) -> Arrival | None:
        """Take one result if there is one. Otherwise replace a reader that has failed."""
        while True:
            with self._lock:
                if (queue := self._queues.get(name)) is None or not queue.places:
                    break
                value = self._remove(place := queue.places[0])
            settle = partial(self._settle, name, place, value)
            try:
                if value := value or _read_again(session, place):
                    return Arrival(name, value, False, settle)
            except BaseException:  # whatever has ended this call, the next one must find the result
                settle("release", "")
                raise
        if self._reader is None:
            self._start(session)
        return None

    def close(self) -> None:
        reader = self._reader
        self._reader = None
        self._next = None
        if reader is not None:
            reader.close()

    def _start(self, session: CelerySession) -> None:
        # Ask without the lock. With it, the threads would wait out an outage one after another.
        start = exchanges.end_of(session, exchanges.DEFAULT)
        with self._lock:
            if self._reader is None:
                self._next = start if self._next is None else self._next
                self._reader = _Reader(self, session, self._next)

    def sort(self, records: Iterable[Record[Any, Any]], position: Position) -> None:
        """Add the results among the records to their queues. `position` is just after the records."""
        with self._lock:
            for record in records:
                self._add((record.key or b"").decode(errors="replace"), _Place.of(record), record.value)
            self._next = position
            self._forget_unused()

    def fail(self, error: Exception) -> None:
        """Tell the waiting connections that the reader has ended with an error."""
        log.error("cannot receive results until a caller asks again: %s", error)
        with self._lock:
            self._reader = None
            if isinstance(error, UnknownTopic | OffsetOutOfRange):
                # Read from the start: a worker may create the topic again, and write to it, before our next
                # read.
                self._next = Position(0)
            for feed in [feed for queue in self._queues.values() for feed in queue.feeds]:
                feed.fail(error)

    def _settle(self, name: str, place: _Place, value: bytes, verdict: Verdict, reason: str) -> None:
        if verdict in ("nack", "release"):  # Celery puts back a task's state that it has only inspected
            with self._lock:
                self._add(name, place, value, is_first=True)

    # --- with the lock ----------------------------------------------------------------------------------

    def _add(self, name: str, place: _Place, value: bytes | None, *, is_first: bool = False) -> None:
        if value is None or (queue := self._queues.get(name)) is None:
            return
        if place in self._results:  # it was read twice
            self._remove(place)
        if len(self._results) >= RESULTS_MAX:
            self._remove(next(iter(self._results)))
            self._warn(f"{RESULTS_MAX} results that nobody has asked for")
        kept = value if self._bytes + len(value) <= BYTES_MAX else b""
        self._bytes += len(kept)
        self._results[place] = queue, kept
        queue.places.insert(0 if is_first else len(queue.places), place)
        for feed in queue.feeds:
            feed.wake()

    def _remove(self, place: _Place) -> bytes:
        queue, value = self._results.pop(place)
        queue.places.remove(place)
        self._bytes -= len(value)
        return value

    def _forget_unused(self, spared: _Queue | None = None) -> None:
        for _ in range(len(self._queues)):
            name, queue = next(iter(self._queues.items()))
            if len(self._queues) <= QUEUES_MAX and time.monotonic() < queue.expires_at:
                return
            if queue.feeds or queue is spared:
                self._queues.move_to_end(name)
                continue
            if queue.places and len(self._queues) > QUEUES_MAX:
                self._warn(f"the results of {QUEUES_MAX} threads")
            del self._queues[name]
            while queue.places:
                self._remove(queue.places[0])

    def _warn(self, what: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("rpc:// keeps %s, and now drops the oldest; see ignore_result", what)


class _Reader(Feed):
    """The thread that reads results. It passes them to `Replies`, and delivers nothing to kombu itself."""

    def __init__(self, replies: Replies, session: CelerySession, start: Position) -> None:
        self._replies = replies
        self._position = start
        super().__init__(session, Inbox(), Window(), lambda _: False)

    def _open(self) -> Callable[[int], list[Arrival]]:
        topic = self._session.address.exchange_topic(exchanges.DEFAULT)
        self._position = resumed(self._session, topic, self._position)
        consumer = self._session.client.consumer(
            topic, start=self._position.next_offset, on_gap="warn", trouble_timeout=math.inf
        )
        self._source = consumer

        def take(room: int) -> list[Arrival]:
            if records := consumer.poll(room, POLL_SECONDS):
                self._position = reached(consumer, topic, self._position)
            self._replies.sort(records, self._position)
            return []

        return take

    def _report(self, error: Exception) -> None:
        self._replies.fail(error)


def _read_again(session: CelerySession, place: _Place) -> bytes:
    """Read a result that was not kept in memory. Return empty bytes if the topic no longer has it."""
    topic = session.address.exchange_topic(exchanges.DEFAULT)
    with (
        suppress(OffsetOutOfRange),
        session.client.consumer(
            topic, start=place.offset, stop="end", on_gap="warn", trouble_timeout=session.address.timeout
        ) as consumer,
    ):
        if (record := next(iter(consumer), None)) is not None and _Place.of(record) == place:
            return record.value or b""
    log.warning("a result of rpc:// has expired before it was asked for")
    return b""


class ReplyFeed:
    """Hands the results of a reply queue to one kombu connection, while the connection waits for messages."""

    def __init__(
        self, queue: str, session: CelerySession, inbox: Inbox, deliver: Callable[[Arrival], bool]
    ) -> None:
        self.queue: Final = queue
        self.inbox: Final = inbox
        self._session = session
        self._deliver = deliver
        self._is_awake = self._is_stopped = False
        self._error: Exception | None = None
        self._replies = replies_of(session)
        self._replies.subscribe(self)

    def wake(self) -> None:
        # At most one step is queued, so that steps do not pile up in an inbox that nobody reads.
        if not self._is_awake:
            self._is_awake = True
            self.inbox.put([self._deliver_next])

    def stop(self) -> None:
        self._is_stopped = True

    def fail(self, error: Exception) -> None:
        """Raise an error in the connection's next wait, unless another reader runs by then."""
        self._error = error
        self.wake()

    def _deliver_next(self) -> bool:
        self._is_awake = False
        if self._is_stopped:
            return False
        error = self._error
        self._error = None
        try:
            if error is not None and not self._replies.is_reading:
                fail(error)
            arrival = self._replies.receive(self._session, self.queue)
        except BaseException:  # whatever has ended this wait, the next one must try again
            self.wake()
            raise
        if arrival is None:
            return False
        self.wake()
        return self._deliver(arrival)


def replies_of(session: CelerySession) -> Replies:
    """Return the queues of this process at a session's address."""
    with session.local.lock:
        if session.local.replies is None:
            session.local.replies = Replies()
        return session.local.replies

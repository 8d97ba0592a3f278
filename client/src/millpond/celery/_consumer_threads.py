"""Runs feeds: threads that wait for messages, and hand them to the thread that runs kombu's callbacks.

Brokers push messages, so nothing polls. A feed blocks in the SDK, and wakes Celery's event loop through the
socket of an `Inbox`. A `Window` keeps the feed within the prefetch count.
"""

from __future__ import annotations

import math
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias

from millpond.celery._positions import reached, resumed
from millpond.celery.exchanges import Tap
from millpond.celery.queues import Arrival, Settle, Verdict
from millpond.celery.session import TEMPORARY_ERRORS, CelerySession, log
from millpond.wire.fair import BY_HEADER, FAIR

if TYPE_CHECKING:
    from millpond import Message
    from millpond.sync.consumer import Consumer
    from millpond.sync.worker import Worker

Step: TypeAlias = Callable[[], bool]
"""Work for kombu's thread. Returns whether it has delivered a message."""

PREFETCH_MAX: Final = 10_000
"""The most unsettled messages of a channel, also if it has no prefetch count. It is also the most messages
that a partition has in work.
"""
GATHER_SECONDS: Final = 0.005
"""How long a feed with little room in its window waits for more room. One call for many messages costs less
than several calls.
"""
FIRST_SECONDS: Final = 0.05
"""How long a new feed lets messages of all priorities arrive, so that it begins with the most urgent."""
POLL_SECONDS: Final = 1.0
"""How soon a feed that was stopped while it holds messages stops asking for more."""
RETRY_SECONDS: Final = 1.0
CLOSE_SECONDS: Final = 10.0
WEIGHTS: Final = {"critical": 10_000, "high": 1000, "normal": 100, "low": 10, "background": 1}
"""The weights of the priorities. They are steeper than the SDK's, since Celery's users expect an urgent task
to go first.
"""


class Inbox:
    """The steps that wait for the thread of one kombu connection. The feeds' windows bound their number."""

    def __init__(self) -> None:
        self._steps: tuple[deque[Step], deque[Step]] = deque(), deque()
        """The urgent steps, and the others."""
        self._changed = threading.Condition()
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        self._is_readable = False

    def fileno(self) -> int:
        """Return a descriptor that is readable while there are steps."""
        with self._changed:
            if self._sockets is None:
                self._sockets = socket.socketpair()
                self._update_socket()
            return self._sockets[0].fileno()

    def put(self, steps: Iterable[Step], *, is_urgent: bool = False) -> None:
        with self._changed:
            self._steps[not is_urgent].extend(steps)
            self._update_socket()
            self._changed.notify()

    def take(self, timeout: float | None) -> Step | None:
        """Return the next step, or None if none comes in time."""
        with self._changed:
            if not self._changed.wait_for(lambda: any(self._steps), timeout):
                return None
            step = (self._steps[0] or self._steps[1]).popleft()
            self._update_socket()
            return step

    def _update_socket(self) -> None:
        if self._sockets is not None and self._is_readable != any(self._steps):
            self._is_readable = not self._is_readable
            if self._is_readable:
                self._sockets[1].send(b".")
            else:
                self._sockets[0].recv(1)

    def close(self) -> None:
        with self._changed:
            for each in self._sockets or ():
                each.close()
            self._sockets = None
            self._is_readable = False


class Window:
    """Counts the messages that were taken and are not settled yet, against the prefetch count.

    The condition `changed` guards the window and the state of its feeds.
    """

    def __init__(self) -> None:
        self.changed: Final = threading.Condition()
        self.limit = PREFETCH_MAX
        self.held = 0

    @property
    def room(self) -> int:
        return self.limit - self.held

    def resize(self, prefetch_count: int) -> None:
        with self.changed:
            self.limit = min(prefetch_count or PREFETCH_MAX, PREFETCH_MAX)
            self.changed.notify_all()


class Feed:
    """A thread that takes messages while its window has room. `deliver` gets them in kombu's thread."""

    is_urgent = False

    def __init__(
        self, session: CelerySession, inbox: Inbox, window: Window, deliver: Callable[[Arrival], bool]
    ) -> None:
        self._session = session
        self._inbox = inbox
        self._window = window
        self._deliver = deliver
        self._source: Worker[Any, Any] | Consumer[Any, Any] | None = None
        self._waiting: deque[Arrival] = deque()
        """Messages that kombu has not seen yet."""
        self._held = 0
        self._is_stopped = self._is_closed = False
        self._thread = threading.Thread(target=self._main, name="millpond-celery", daemon=True)
        self._thread.start()

    def _open(self) -> Callable[[int], list[Arrival]]:
        """Open `_source`, and return a function that waits for up to a number of messages."""
        raise NotImplementedError

    @property
    def has_ended(self) -> bool:
        return not self._thread.is_alive()

    def stop(self) -> None:
        """Take no more messages, and release those that kombu has not seen. The rest can still be settled."""
        with self._window.changed:
            self._is_stopped = True
            while self._waiting:
                self._counted(self._waiting.pop().settle, "release", "")
            self._window.changed.notify_all()
        if not self._held:
            self._close_source()

    def close(self) -> None:
        """Stop, and wait until all verdicts are durable."""
        self._is_closed = True
        self.stop()
        self._close_source()
        self._thread.join(CLOSE_SECONDS)

    def _close_source(self) -> None:
        if self._source is not None:
            self._source.close(CLOSE_SECONDS)

    # --- in the feed's thread ---------------------------------------------------------------------------

    def _main(self) -> None:
        try:
            if (take := self._open_through_outages()) is not None:
                while room := self._wait_for_room():
                    self._pass_on(take(room))
        except Exception as error:  # kombu's thread raises it, unless closing the source has caused it
            if not self._is_stopped:
                self._report(error)
        # Wait until all messages are settled: closing the source would give running tasks to other workers.
        with self._window.changed:
            self._window.changed.wait_for(lambda: self._is_closed or not self._held)
        self._close_source()

    def _report(self, error: Exception) -> None:
        self._inbox.put([partial(fail, error)], is_urgent=True)

    def _open_through_outages(self) -> Callable[[int], list[Arrival]] | None:
        while not self._is_stopped:
            try:
                return self._open()
            except TEMPORARY_ERRORS as error:
                log.warning("cannot receive messages: %s; trying again", error)
                self._pause(RETRY_SECONDS)
        return None

    def _pause(self, seconds: float) -> None:
        with self._window.changed:
            self._window.changed.wait_for(lambda: self._is_stopped, seconds)

    def _wait_for_room(self) -> int:
        """Return how many messages to ask for, or 0 once the feed is stopped."""
        window = self._window
        with window.changed:
            window.changed.wait_for(lambda: self._is_stopped or window.room > 0)
            window.changed.wait_for(
                lambda: self._is_stopped or window.room >= window.limit // 4, GATHER_SECONDS
            )
            return 0 if self._is_stopped else max(1, window.room)

    def _pass_on(self, arrivals: list[Arrival]) -> None:
        with self._window.changed:
            if self._is_stopped:
                for arrival in arrivals:
                    arrival.settle("release", "")
                return
            self._held += len(arrivals)
            self._window.held += len(arrivals)
            self._waiting.extend(arrivals)
        self._inbox.put([self._deliver_next] * len(arrivals), is_urgent=self.is_urgent)

    # --- in other threads -------------------------------------------------------------------------------

    def _deliver_next(self) -> bool:
        try:
            arrival = self._waiting.popleft()
        except IndexError:  # the feed was stopped meanwhile
            return False
        if not arrival.may_begin():
            self._counted(arrival.settle, "release", "")
            return False
        return self._deliver(arrival._replace(settle=partial(self._counted, arrival.settle)))

    def _counted(self, settle: Settle, verdict: Verdict, reason: str) -> None:
        """Settle a message, and free its place in the window."""
        settle(verdict, reason)
        window = self._window
        with window.changed:
            self._held -= 1
            window.held -= 1
            # Wake the feeds only at the values for which `_main` and `_wait_for_room` wait.
            if not self._held or window.room in (1, window.limit // 4):
                window.changed.notify_all()


def fail(error: Exception) -> NoReturn:
    """The step that raises the error of a feed in kombu's thread."""
    raise error


class QueueFeed(Feed):
    """Takes the messages of work queues. Their leases last for as long as this process answers."""

    def __init__(
        self,
        names: Iterable[str],
        session: CelerySession,
        inbox: Inbox,
        window: Window,
        deliver: Callable[[Arrival], bool],
    ) -> None:
        self._queues = {session.address.queue_topic(name): name for name in names}
        super().__init__(session, inbox, window, deliver)

    def _open(self) -> Callable[[int], list[Arrival]]:
        self._source = worker = self._session.client.worker(
            *self._queues,
            group=self._session.address.namespace,
            concurrency=self._window.limit,
            time_limit=None,
            priorities=WEIGHTS,
            fair=BY_HEADER + FAIR if self._session.address.fair else None,
        )
        self._pause(FIRST_SECONDS)
        return lambda room: [self._arrival_of(each) for each in worker.poll(room, POLL_SECONDS)]

    def _arrival_of(self, message: Message[Any, Any]) -> Arrival:
        topic = message.topic if message.topic in self._queues else message.topic.rpartition(".")[0]
        is_redelivered = message.may_have_run or message.is_redriven
        settle = partial(_settle, message)
        return Arrival(
            self._queues[topic], message.value or b"", is_redelivered, settle, lambda: message.may_begin
        )


def _settle(message: Message[Any, Any], verdict: Verdict, reason: str) -> None:
    match verdict:
        case "ack":
            message.ack()
        case "nack":
            message.nack(reason=reason)
        case "reject":
            message.reject(reason)
        case "release":
            message.release()


class TapFeed(Feed):
    """Takes the messages of one exchange for a temporary queue. They are urgent, so that a command overtakes
    the tasks that wait in the inbox.
    """

    is_urgent = True

    def __init__(
        self, tap: Tap, session: CelerySession, inbox: Inbox, deliver: Callable[[Arrival], bool]
    ) -> None:
        self._tap = tap
        super().__init__(session, inbox, Window(), deliver)

    def _open(self) -> Callable[[int], list[Arrival]]:
        tap = self._tap
        tap.position = resumed(self._session, tap.topic, tap.position)
        self._source = consumer = self._session.client.consumer(
            tap.topic, start=tap.position.next_offset, on_gap="warn", trouble_timeout=math.inf
        )

        def take(room: int) -> list[Arrival]:
            if records := consumer.poll(room, POLL_SECONDS):
                tap.position = reached(consumer, tap.topic, tap.position)
            return list(filter(None, map(tap.arrival_of, records)))

        return take

"""Decides which reads and writes of keys go to which broker and when, and what their results mean.

Calls queue in *routes*. Each partition has one for reads, for waits, for writes and for commands about jobs,
which back off separately. Reads and commands are simply sent again after a failure.

Writes leave in *rounds*. A partition has one round at a time, so the writes that come during a round share
the next. A round is sent only once: if its results are lost, the leader is asked what became of it (rule K4).

`_transport/tables/keys.py` runs the `Router`.
"""

from __future__ import annotations

import enum
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from copy import copy
from typing import Final, NamedTuple

from millpond._core.backoff import Backoff
from millpond._core.cluster_view import ClusterView, TopicView
from millpond.wire.errors import (
    ClusterReadOnly,
    InvalidConfig,
    InvalidRequest,
    MillpondError,
    NotLeader,
    OperationTimeout,
    Outcome,
    UnknownPartition,
    UnknownTopic,
    caused,
)
from millpond.wire.keys import (
    MESSAGE_CALLS_MAX,
    ROUND_WRITES_MAX,
    ROUNDS_MAX,
    KeyOutcome,
    KeyResult,
    KeyWrite,
)

RETRY: Final = Backoff(first_s=0.02, factor=2.0, max_s=0.5)
ROUND_BYTES_MAX: Final = 256 << 10
"""The most bytes of keys and values that one route adds to a message, unless a single call has more."""
MESSAGE_BYTES_MAX: Final = 1 << 20
"""No further route is added to a message of this size."""
_NO_RESULT: Final = KeyResult(0, KeyOutcome.AGAIN)
_BROKER_BEHIND: Final = (UnknownTopic, UnknownPartition, InvalidConfig)
"""Errors of a broker whose metadata may be older than the client's, so that the call is tried again. If the
broker is right, the client's view will change, and `Router.follow` fails the call.
"""


class Kind(enum.IntEnum):
    """The kinds of routes."""

    READ = enum.auto()
    WAIT = enum.auto()
    WRITE = enum.auto()
    COMMAND = enum.auto()


def _nothing() -> None:
    return


class RoutedCall:
    """One read, write or command. `on_done` is called once it has its `result`.

    With `unless_version`, a read waits until the key has another version.
    """

    __slots__ = (
        "awaits_job",
        "command",
        "id",
        "key",
        "on_done",
        "result",
        "route",
        "unless_version",
        "was_sent",
        "was_sent_again",
        "write",
    )

    def __init__(
        self,
        key: bytes,
        unless_version: int | None = None,
        write: KeyWrite | None = None,
        command: bytes = b"",
    ) -> None:
        self.key: Final = key
        self.unless_version: Final = unless_version
        self.write: Final = write
        self.command: Final = command
        self.awaits_job = False
        """Whether a read may skip the records of an unfinished job."""
        self.was_sent = False
        self.was_sent_again = False
        self.on_done: Callable[[], None] = _nothing
        self.result = _NO_RESULT
        self.route: _Route | None = None
        """None before the call is added, and once it has its result."""
        self.id = 0
        """The id under which a broker's answer is expected; 0 if none is."""


class _Route:
    """The calls of one kind for one partition."""

    def __init__(self, topic: TopicView, partition: int, kind: Kind) -> None:
        self.topic = topic
        self.partition: Final = partition
        self.kind: Final = kind
        self.broker = topic.partitions[partition].leader
        self.queue: OrderedDict[RoutedCall, None] = OrderedDict()
        """The calls that wait to be sent, in order."""
        self.failures = 0
        self.error: MillpondError | None = None
        """Why the last attempt failed."""
        self.retry_at = 0.0
        self.writer_id = 0
        self.round = ROUNDS_MAX
        """The number of the latest round. It starts at ROUNDS_MAX, so that the first round draws a
        writer id.
        """
        self.round_size = 0
        """How many writes the current round had when it was sent."""
        self.undecided: dict[RoutedCall, int] = {}
        """The writes of the current round that have no result, with their positions in it."""
        self.again: list[RoutedCall] = []
        """The writes of the current round that have had no effect, and go into the next."""
        self.is_lost = False
        """Whether the results of the current round were lost, and the leader has yet to be asked."""
        self.is_resolving = False
        """Whether the leader was asked what became of the current round."""

    @property
    def has_work(self) -> bool:
        """Whether there is something to send. During a round, that can only be the question about its
        results.
        """
        return self.is_lost if self.undecided else bool(self.queue)


class LostRound(NamedTuple):
    """A round of one write that the fast path has sent without a clear answer (rule N6)."""

    topic_id: bytes
    partition: int
    writer_id: int
    round: int


class Reads(NamedTuple):
    """The reads, or the commands, of one partition in a message."""

    topic_id: bytes
    partition: int
    first_id: int
    calls: list[RoutedCall]


class Writes(NamedTuple):
    """A round in a message; or, without `writes`, the question what became of a round of `lost` writes."""

    topic_id: bytes
    partition: int
    first_id: int
    writer_id: int
    round: int
    writes: list[KeyWrite]
    lost: int = 0


class Message(NamedTuple):
    """What to send to a broker."""

    reads: list[Reads]
    writes: list[Writes]
    cancel: list[int]
    """The ids of reads that the broker need not answer any more."""
    commands: list[Reads]


def check_indexed(topic: TopicView) -> None:
    """Raise InvalidRequest unless the topic has a key index."""
    if topic.config.get("key_index") != "true":
        raise InvalidRequest(
            reason=f"a lazy table needs a key index; set key_index=true for topic {topic.name!r}"
        )


class Router:
    """The unfinished calls of one client. Their number is bounded, because each caller waits for its calls or
    withdraws them.
    """

    def __init__(self, new_writer_id: Callable[[], int], jitter: Callable[[], float]) -> None:
        self._new_writer_id = new_writer_id
        self._jitter = jitter
        self._routes: dict[tuple[bytes, int, Kind] | LostRound, _Route] = {}
        # The routes that exist only for one adopted write.
        self._adopted: dict[LostRound, RoutedCall] = {}
        # The routes that may have work.
        self._due: dict[_Route, None] = {}
        self._sent: dict[int, RoutedCall] = {}
        """The calls whose answer is expected, by id."""
        # By broker, the reads that it need not answer any more.
        self._cancelled: dict[int, list[int]] = {}
        self._next_id = 1

    # --- callers ----------------------------------------------------------------------------------------

    def add(self, topic: TopicView, calls: Iterable[RoutedCall]) -> None:
        """Queue calls for a topic of the current view. Raises UnsupportedFormat for an unknown hash."""
        place = topic.key_placer
        partitions = len(topic.partitions)
        for call in calls:
            if call.command:
                kind = Kind.COMMAND
            elif call.write:
                kind = Kind.WRITE
            elif call.unless_version is None:
                kind = Kind.READ
            else:
                kind = Kind.WAIT
            self._enqueue(call, topic, place(call.key, partitions), kind)

    def adopt(self, topic: TopicView, call: RoutedCall, lost: LostRound) -> None:
        """Take over a write of the fast path, as if its round had been sent from here and its result were
        lost.
        """
        route = self._routes[lost] = _Route(topic, lost.partition, Kind.WRITE)
        route.writer_id = lost.writer_id
        route.round = lost.round
        route.undecided = {call: 0}
        route.round_size = 1
        route.is_lost = True
        call.route = route
        call.was_sent = True
        self._adopted[lost] = call
        self._due[route] = None

    def _enqueue(self, call: RoutedCall, topic: TopicView, partition: int, kind: Kind) -> None:
        if (route := self._routes.get((topic.topic_id, partition, kind))) is None:
            route = self._routes[topic.topic_id, partition, kind] = _Route(topic, partition, kind)
        call.route = route
        route.queue[call] = self._due[route] = None

    def withdraw(self, call: RoutedCall, error: MillpondError) -> None:
        """End a call that has no result with a copy of this error. A time-out gets the cause of the delay."""
        if (route := call.route) is None:
            return
        error = copy(error)
        may_have_effect = call in route.undecided or (route.kind is Kind.COMMAND and call.was_sent)
        error.outcome = Outcome.UNKNOWN if may_have_effect else Outcome.NOT_WRITTEN
        if isinstance(error, OperationTimeout) and not (call.id and route.kind is Kind.WAIT):
            leaderless = NotLeader(topic=route.topic.name, partition=route.partition)
            caused(error, leaderless if route.broker is None else route.error)
        self._recall(call, route)
        self._finish(call, route, KeyResult(0, KeyOutcome.FAILED, error=error))

    def withdraw_all(self, error: MillpondError) -> None:
        """End all calls with this error."""
        self._fail_routes(self._routes.values(), error)

    def _fail_routes(self, routes: Collection[_Route], error: MillpondError) -> None:
        calls = [call for call in self._sent.values() if call.route in routes]
        for route in routes:
            calls += (*route.undecided, *route.again, *route.queue)
        for call in calls:
            self.withdraw(call, error)

    def _recall(self, call: RoutedCall, route: _Route) -> None:
        """Expect no answer to a call any more. If it is a read, tell the broker so."""
        if self._sent.pop(call.id, None) is not None and route.kind in (Kind.READ, Kind.WAIT):
            assert route.broker is not None, "it was sent there"
            self._cancelled.setdefault(route.broker, []).append(call.id)
        call.id = 0

    def _finish(self, call: RoutedCall, route: _Route, result: KeyResult) -> None:
        route.queue.pop(call, None)
        call.route = None
        call.result = result
        self._leave_round(call, route)
        call.on_done()

    def _leave_round(self, call: RoutedCall, route: _Route) -> None:
        """Remove a write from the current round. After the last one, the round's writes that are to be
        repeated return to the front of the queue, in their order.
        """
        if route.undecided.pop(call, None) is not None and not route.undecided:
            for each in reversed(route.again):
                if each.route is route:  # not withdrawn meanwhile
                    route.queue[each] = None
                    route.queue.move_to_end(each, last=False)
            route.again = []
            route.is_lost = False
            route.is_resolving = False
            self._due[route] = None

    def _repeat(self, call: RoutedCall, route: _Route) -> None:
        """Queue a call again that has certainly had no effect."""
        if route.kind is Kind.WRITE:
            route.again.append(call)
            self._leave_round(call, route)
        else:
            route.queue[call] = self._due[route] = None

    # --- sending ----------------------------------------------------------------------------------------

    def plan(self, now: float) -> tuple[list[int], float]:
        """Return the brokers for which there is a message now, and the time at which the next
        back-off ends.
        """
        if self._adopted:
            self._forget_ended_adoptions()
        self._due = {route: None for route in self._due if route.has_work}
        brokers = dict.fromkeys(self._cancelled)
        wake_at = math.inf
        for route in self._due:
            if route.retry_at > now:
                wake_at = min(wake_at, route.retry_at)
            elif route.broker is not None:
                brokers[route.broker] = None
        return list(brokers), wake_at

    def _forget_ended_adoptions(self) -> None:
        for lost, call in list(self._adopted.items()):
            if call.route is None:
                del self._adopted[lost]
                self._routes.pop(lost, None)

    def awaits(self, broker: int) -> bool:
        """Whether the broker owes an answer."""
        return any(call.route is not None and call.route.broker == broker for call in self._sent.values())

    def take(self, broker: int, now: float) -> Message | None:
        """Return the next message for a broker, which counts as sent, or None."""
        cancelled = self._cancelled.pop(broker, [])
        if cancelled[MESSAGE_CALLS_MAX:]:
            self._cancelled[broker] = cancelled[MESSAGE_CALLS_MAX:]
        message = Message([], [], cancelled[:MESSAGE_CALLS_MAX], [])
        count = 0
        size_bytes = 0
        for route in [route for route in self._due if route.broker == broker and route.retry_at <= now]:
            if count + ROUND_WRITES_MAX > MESSAGE_CALLS_MAX or size_bytes >= MESSAGE_BYTES_MAX:
                break
            del self._due[route]
            if route.has_work:
                first_id = self._next_id
                size_bytes += self._take_route(route, message)
                count += self._next_id - first_id
            if route.has_work:
                self._due[route] = None  # behind the other routes, so that they take turns
        return message if count or message.cancel else None

    def _take_route(self, route: _Route, message: Message) -> int:
        """Add calls of a route to a message, and return their size."""
        place = (route.topic.topic_id, route.partition, self._next_id)
        size_bytes = 0
        if route.is_lost:
            route.is_lost = False
            route.is_resolving = True
            message.writes.append(Writes(*place, route.writer_id, route.round, [], route.round_size))
            self._number(route.undecided, route.round_size)
            return 0
        positions: dict[RoutedCall, int] = {}
        for call in route.queue:
            if call.write:
                size = len(call.key) + len(call.write.value or b"")
            else:
                size = len(call.key) + len(call.command)
            if positions and (size_bytes + size > ROUND_BYTES_MAX or len(positions) == ROUND_WRITES_MAX):
                break
            positions[call] = len(positions)
            size_bytes += size
        for call in positions:
            del route.queue[call]
        self._number(positions, len(positions))
        if route.kind is not Kind.WRITE:
            section = message.commands if route.kind is Kind.COMMAND else message.reads
            section.append(Reads(*place, list(positions)))
            return size_bytes
        route.undecided = positions
        route.round_size = len(positions)
        route.round += 1
        if route.round >= ROUNDS_MAX:
            route.writer_id = self._new_writer_id()
            route.round = 0
        writes = [call.write for call in positions if call.write]
        message.writes.append(Writes(*place, route.writer_id, route.round, writes))
        return size_bytes

    def _number(self, positions: dict[RoutedCall, int], count: int) -> None:
        """Reserve `count` ids, and give each call the one at its position. The calls then count as sent."""
        for call, position in positions.items():
            call.id = self._next_id + position
            call.was_sent_again = call.was_sent
            call.was_sent = True
            self._sent[call.id] = call
        self._next_id += count

    # --- results and failures ---------------------------------------------------------------------------

    def answered(self, results: Iterable[KeyResult], now: float) -> None:
        """Handle results. Those of calls that were withdrawn or sent elsewhere are ignored."""
        for result in results:
            # One result also stands for the next `more` ids, whose versions follow its own.
            for step in range(min(result.more, ROUND_WRITES_MAX) + 1):
                if (call := self._sent.pop(result.id + step, None)) is not None:
                    call.id = 0
                    own_result = result
                    if step:
                        own_result = KeyResult(0, result.outcome, result.version + step, error=result.error)
                    self._decide(call, own_result, now)

    def _decide(self, call: RoutedCall, result: KeyResult, now: float) -> None:
        """Act on a broker's result for a call: finish the call, or queue it again."""
        route = call.route
        assert route is not None, "a call that was sent has no result yet"
        if result.error is not None:
            self._failed(call, route, result.error, now)
            return
        route.failures = 0
        route.error = None
        if result.outcome is KeyOutcome.AGAIN:
            self._repeat(call, route)
        elif result.outcome is KeyOutcome.LOCKED:
            # An open transaction has written the key. The write goes as a read, which waits for the
            # transaction's end, so that it holds up no round.
            self._leave_round(call, route)
            self._enqueue(call, route.topic, route.partition, Kind.WAIT)
        elif call.write and route.kind is not Kind.WRITE:
            # That read has been answered, so the write can be tried again.
            self._enqueue(call, route.topic, route.partition, Kind.WRITE)
        else:
            self._finish(call, route, result)

    def _failed(self, call: RoutedCall, route: _Route, error: MillpondError, now: float) -> None:
        """Handle a call's error: finish the call if the error is final, or else try again after a pause."""
        is_unknown = route.kind is Kind.WRITE and (route.is_resolving or error.outcome is Outcome.UNKNOWN)
        if isinstance(error, ClusterReadOnly) and route.kind is Kind.COMMAND:
            is_unknown = call.was_sent_again  # the cluster may have taken an earlier attempt before it closed
        if not (error.retriable or isinstance(error, _BROKER_BEHIND)):
            error = copy(error)
            error.outcome = Outcome.UNKNOWN if is_unknown else Outcome.NOT_WRITTEN
            self._finish(call, route, KeyResult(0, KeyOutcome.FAILED, error=error))
            return
        self._back_off(route, error, now)
        if is_unknown:
            self._lose_calls([route])
        else:
            self._repeat(call, route)

    def _back_off(self, route: _Route, error: MillpondError, now: float) -> None:
        """Pause a route. Calls that fail during the pause count as the same failure."""
        route.error = error
        if route.retry_at <= now:
            route.failures += 1
            route.retry_at = now + RETRY.delay_s(route.failures, self._jitter())

    def _lose_calls(self, routes: Collection[_Route]) -> None:
        """Expect no more answers for these routes: repeat their reads and commands, and ask about their
        rounds.
        """
        for call in [call for call in self._sent.values() if call.route in routes]:
            assert call.route is not None, "as was just seen"
            self._recall(call, call.route)
            if call.route.kind is not Kind.WRITE:
                self._repeat(call, call.route)
        for route in routes:
            route.is_lost = bool(route.undecided)
            self._due[route] = None

    def lost(self, broker: int, error: MillpondError, now: float) -> None:
        """The stream to a broker has ended, or could not be opened."""
        routes = dict.fromkeys(route for route in self._routes.values() if route.broker == broker)
        if error.retriable:
            self._lose_calls(routes)
            for route in routes:
                self._back_off(route, error, now)
        else:
            self._fail_routes(routes, error)
        self._cancelled.pop(broker, None)

    def follow(self, view: ClusterView) -> None:
        """Send calls to new leaders, and fail those whose topic is gone or has lost its index."""
        moved: dict[_Route, int | None] = {}
        for key, route in list(self._routes.items()):
            topic = view.topics.get(route.topic.name)
            try:
                if topic is None or topic.topic_id != route.topic.topic_id:
                    raise UnknownTopic(topic=route.topic.name)
                check_indexed(topic)
            except MillpondError as error:
                self._fail_routes([self._routes.pop(key)], error)
                continue
            route.topic = topic
            if (leader := topic.partitions[route.partition].leader) != route.broker:
                moved[route] = leader
        if moved:
            self._lose_calls(moved)
        for route, leader in moved.items():
            route.broker = leader
            route.failures = 0
            route.retry_at = 0.0

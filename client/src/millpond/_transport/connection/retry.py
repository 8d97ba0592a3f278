"""Sends requests to the leader of a partition or to a coordinator, and retries while that role moves.

All such calls follow the same rules:

- An error that is not retriable is raised at once. A timeout of one attempt is always retried.
- At the deadline the last error is raised. Calls that promise OperationTimeout raise that, with the last
  error as its cause.
- Once an attempt may have taken effect, the `outcome` of whatever is raised is UNKNOWN: a later refusal says
  nothing about the earlier attempt. The exception is TransactionAborted, which is a verdict on all attempts.

Requests that any broker can answer use `Connection.call_any` instead.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NoReturn, TypeVar

from google.protobuf.descriptor import ServiceDescriptor

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, TopicView
from millpond._transport.connection.channel import may_have_arrived
from millpond._transport.connection.connection import Connection
from millpond.wire.errors import (
    ClientClosed,
    MillpondError,
    NotLeader,
    OperationTimeout,
    Outcome,
    TransactionAborted,
    UnknownPartition,
    UnknownTopic,
    caused,
)
from millpond.wire.partitioner import partition_for
from millpond.wire.records.record import TopicPartition

ATTEMPT_SECONDS: Final = 3.0
"""The default time limit of a first attempt. By then the view has the new leader if the old one hangs."""
DOUBLINGS_MAX: Final = 4
"""How often the time limit of an attempt doubles; see `Retry`."""

T = TypeVar("T")
R = TypeVar("R")
Answers = tuple[dict[TopicPartition, R], MillpondError | None]
"""The answers for some partitions, and an error if others have none."""


def is_transient(error: MillpondError) -> bool:
    """Whether another attempt may succeed."""
    return error.retriable or isinstance(error, OperationTimeout)


def leader_of(view: ClusterView, partition: TopicPartition) -> int:
    """Return the id of a partition's leader. Raises NotLeader if it has none."""
    if (leader := view.leader(*partition)) is None:
        raise NotLeader(topic=partition.topic, partition=partition.partition)
    return leader.id


def coordinated_by(view: ClusterView, topic: str, broker: int) -> list[int]:
    """Return the partitions of an internal topic that a broker leads. A request for a list names them, so
    that the broker refuses it if one of them has moved.
    """
    known = view.topics.get(topic)
    return [] if known is None else [each.partition for each in known.partitions if each.leader == broker]


def find_coordinator(view: ClusterView, topic: str, key: str | int) -> int | None:
    """Return the id of the broker that leads a partition of an internal topic, or None if there is none now.

    `key` is the partition's number, or a name that is hashed to it. Before the topic exists, the result is
    any running broker, which creates the topic.
    """
    if (known := view.topics.get(topic)) is None:
        running = [broker.id for broker in view.brokers.values() if broker.state == "running"]
        return random.choice(running) if running else None  # noqa: S311 - spreads requests, guards nothing
    if isinstance(key, str):
        key = partition_for(view.full_name(key).encode(), len(known.partitions))
    leader = view.leader(topic, key)
    return None if leader is None else leader.id


def coordinator_epoch(view: ClusterView, topic: str, name: str) -> int:
    """Return the leader epoch of the coordinator for a name, or 0 before its internal topic exists."""
    if (known := view.topics.get(topic)) is None:
        return 0
    number = partition_for(view.full_name(name).encode(), len(known.partitions))
    return known.partitions[number].leader_epoch


async def ask_each_leader(
    view: ClusterView,
    items: Mapping[TopicPartition, T],
    ask: Callable[[int, dict[TopicPartition, T]], Awaitable[Answers[R]]],
) -> Answers[R]:
    """Call `ask` once for each leader, concurrently, with its id and the items of its partitions.

    Of several errors, one that is not retriable is returned, so that the caller learns of it at once.
    """
    groups: dict[int, dict[TopicPartition, T]] = {}
    error: MillpondError | None = None
    for partition, item in items.items():
        try:
            groups.setdefault(leader_of(view, partition), {})[partition] = item
        except NotLeader as leaderless:
            error = leaderless

    async def attempt(broker: int) -> Answers[R]:
        try:
            return await ask(broker, groups[broker])
        except MillpondError as failed:
            return {}, failed

    answers: dict[TopicPartition, R] = {}
    for answered, failed in await asyncio.gather(*map(attempt, groups)):
        answers |= answered
        if failed is not None and (error is None or not failed.retriable):
            error = failed
    return answers, error


class Retry:
    """The attempts of one call: their time limits, the pauses between them, and the error that ends them.

    attempt_s: the time limit of the first attempt. It doubles after each attempt that times out, because an
        overloaded broker might otherwise never answer in time. Quick refusals do not change it. After
        DOUBLINGS_MAX, an attempt gets as long as all that timed out have taken, so any answer gets through.
    extra_s: time that each attempt gets in addition, even beyond the deadline.
    topics: the topics that the call is about. It fails with UnknownTopic once one of them is deleted.
    timeout_of: if given, the deadline raises an OperationTimeout that names this activity.
    is_in_doubt: whether the request may have taken effect already.
    """

    def __init__(
        self,
        connection: Connection,
        deadline: Deadline,
        *,
        attempt_s: float = ATTEMPT_SECONDS,
        extra_s: float = 0.0,
        topics: Iterable[TopicView] = (),
        timeout_of: str = "",
        is_in_doubt: bool = False,
    ) -> None:
        self.failures = 0
        self.topics = list(topics)
        self._connection = connection
        self._deadline = deadline
        self._attempt_s = attempt_s
        self._extra_s = extra_s
        self._timeout_of = timeout_of
        self._is_in_doubt = is_in_doubt
        self._timeouts = 0
        """How many attempts have timed out."""
        self._timed_out_s = 0.0
        """How long those attempts have taken together."""

    @property
    def seconds(self) -> float:
        """The time limit of the next attempt."""
        limit = self._attempt_s * (1 << min(self._timeouts, DOUBLINGS_MAX))
        if self._timeouts > DOUBLINGS_MAX:
            limit = max(limit, self._timed_out_s)
        return min(limit, self._connection.left_s(self._deadline)) + self._extra_s

    async def call_routed(
        self, find_broker: Callable[[ClusterView], int], service: ServiceDescriptor, method: str, request: Any
    ) -> Any:
        """Return the answer of the broker that `find_broker` names before each attempt.

        `find_broker` raises a retriable error if there is no such broker now.
        """
        while True:
            try:
                return await self.call(find_broker(self._connection.view), service, method, request)
            except MillpondError as error:
                failed = error
            await self.pause(failed)

    async def call_leaders(
        self,
        items: Mapping[TopicPartition, T],
        ask: Callable[[int, dict[TopicPartition, T]], Awaitable[Answers[R]]],
    ) -> dict[TopicPartition, R]:
        """Repeat `ask_each_leader` for the partitions without an answer, until all have one."""
        answers: dict[TopicPartition, R] = {}
        while waiting := {key: item for key, item in items.items() if key not in answers}:
            answered, error = await ask_each_leader(self._connection.view, waiting, ask)
            answers |= answered
            if waiting.keys() - answered:
                assert error is not None, "every partition without an answer has an error"
                self._is_in_doubt |= bool(answers)  # a part of the call has taken effect
                await self.pause(error)
        return answers

    async def call(self, broker: int, service: ServiceDescriptor, method: str, request: Any) -> Any:
        """Make one attempt. Raises as `Link.call`."""
        link = self._connection.link(broker)
        now = asyncio.get_running_loop().time
        began = now()
        # Attempts at several leaders run side by side. Each adds to the value from before, so that their
        # times are not summed.
        before_s = self._timed_out_s
        try:
            return await link.call(service, method, request, self.seconds)
        except MillpondError as error:
            if isinstance(error, OperationTimeout):
                self._timed_out_s = before_s + now() - began
            # ClientClosed means here that the client was closed while the request was in flight.
            self._is_in_doubt |= may_have_arrived(error) or isinstance(error, ClientClosed)
            raise

    async def pause(self, error: MillpondError) -> None:
        """Back off after an attempt has failed with `error`. Raises if no further attempt should be made."""
        self.failures += 1
        self._timeouts += isinstance(error, OperationTimeout)
        self._is_in_doubt |= may_have_arrived(error)
        for topic in self.topics:
            if topic.name not in self._connection.view.topics:
                self._fail(UnknownTopic(topic=topic.name))
        if not (is_transient(error) or self._is_broker_behind(error)):
            self._fail(error)
        try:
            await self._connection.pause(self.failures, self._deadline, self._timeout_of)
        except OperationTimeout as late:
            # `_fail` changes the outcome to UNKNOWN if an attempt may have taken effect.
            late.outcome = Outcome.NOT_WRITTEN
            error = caused(late, error) if self._timeout_of else error
        except MillpondError as closed:
            error = closed
        else:
            return
        self._fail(error)

    def _is_broker_behind(self, error: MillpondError) -> bool:
        """Whether the error denies a topic or partition that the client knows, as stale metadata would."""
        now = self._connection.view.topics
        if not self.topics or any(now[topic.name].topic_id != topic.topic_id for topic in self.topics):
            return False
        if isinstance(error, UnknownPartition):
            return error.topic in now and error.partition < len(now[error.topic].partitions)
        return isinstance(error, UnknownTopic)

    def _fail(self, error: MillpondError) -> NoReturn:
        if self._is_in_doubt and not isinstance(error, TransactionAborted):
            error.outcome = Outcome.UNKNOWN
        raise error

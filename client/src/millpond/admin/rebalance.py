"""The `client.admin` methods that move replicas when a cluster grows, shrinks or loses a broker.

`rebalance` and `set_replicas` run in the client: they plan the moves, start a few reassignments at a time,
and watch the metadata until those finish. `balance` only configures the controller, which then moves replicas
automatically.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from millpond._core.admin.rebalance import Move, interrupted_moves, min_insync_after, plan
from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.queue_topics import owner_of
from millpond._transport.admin import topics as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.connection.connection import Connection
from millpond.wire.as_dict import AsDict
from millpond.wire.durations import Duration, in_seconds, is_number
from millpond.wire.errors import (
    InvalidConfig,
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    UnknownTopic,
)
from millpond.wire.names import is_reserved_name
from millpond.wire.records.record import TopicPartition

POLL_SECONDS: Final = 1.0
"""The interval between two checks of the new replicas' progress."""
STUCK_SECONDS: Final = 60.0
"""After this long without progress, a rebalance is reported as stuck."""
MOVES_AT_ONCE: Final = 10
"""How many partitions move concurrently by default."""

_log: Final = logging.getLogger("millpond")


@dataclass(frozen=True, kw_only=True)
class RebalanceProgress:
    """A progress report from `rebalance` or `set_replicas`."""

    done: int
    """The number of finished moves."""
    moving: int
    """The number of moves in progress."""
    total: int
    """The number of planned moves."""
    copied: float
    """The fraction of records that the new replicas have copied, across the partitions that are
    moving now.
    """
    is_stuck: bool = False
    """Whether there has been no progress for a minute, for example because producers write faster than a
    topic's `catch_up_rate` lets replicas copy.
    """
    waiting: Mapping[TopicPartition, str] = field(default_factory=dict)
    """The partitions whose moves are blocked, each with the reason."""


@dataclass(frozen=True, kw_only=True)
class Balancing(AsDict):
    """The settings and current state of automatic balancing."""

    on: bool
    replace_after: float
    """Seconds that a broker must be down before its replicas are rebuilt on other brokers."""
    throttle: int
    """The copy rate that all moves share, in bytes per second. New writes are replicated on top of it."""
    status: str
    """A human-readable line that starts with `"off"`, `"starting"`, `"balanced"`, `"moving"`, `"resting"` or
    `"waiting"`.
    """
    moving: int
    """The number of partitions that are being reassigned."""


class RebalanceAdmin:
    """The `client.admin` methods that rebalance replicas across brokers and cancel reassignments."""

    _connection: Connection

    async def balance(
        self,
        on: bool | None = None,
        *,
        replace_after: Duration | None = None,
        throttle: int | None = None,
        timeout: Duration | None = None,
    ) -> Balancing:
        """Configure automatic balancing, and return its state.

        While balancing is on, the controller gives new brokers their share of the replicas, and rebuilds the
        replicas of brokers that stay down. Moves that have started continue when it is turned off. Without
        arguments, the call changes nothing.

        Args:
            on: Whether balancing is enabled. None leaves it unchanged.
            replace_after: Seconds that a broker must be down before its replicas are rebuilt on other
                brokers. None leaves it unchanged.
            throttle: The copy rate that all moves share, in bytes per second. New writes are replicated on
                top of it. None leaves it unchanged.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidConfig: `replace_after` or `throttle` is out of range.
        """
        seconds = in_seconds(replace_after)
        for key, value in ("replace_after", seconds), ("throttle", throttle):
            if value is not None and not (is_number(value) and 0 <= value < 1 << 50):
                raise InvalidConfig(key=key, reason=f"{value!r} is not a number of at least 0")
        is_on, after_ms, rate, status = await calls.balance(
            self._connection,
            self._connection.deadline(timeout),
            on=on,
            after_ms=None if seconds is None else round(1000 * seconds),
            throttle=None if throttle is None else int(throttle),
        )
        topics = self._connection.view.topics.values()
        return Balancing(
            on=is_on,
            replace_after=after_ms / 1000,
            throttle=rate,
            status=status or ("starting" if is_on else "off"),
            moving=sum(each.is_moving for topic in topics for each in topic.partitions),
        )

    async def rebalance(
        self,
        *,
        without: Sequence[int] = (),
        replicas: int | None = None,
        throttle: int | None = None,
        at_once: int = MOVES_AT_ONCE,
        dry_run: bool = False,
        on_progress: Callable[[RebalanceProgress], None] | None = None,
        timeout: Duration = math.inf,
    ) -> list[Move]:
        """Spread replicas and preferred leaders evenly across the running brokers.

        Each topic is spread evenly, and so are the totals per broker. A second call moves nothing. Producers
        and consumers are not interrupted.

        If the call is interrupted, the moves that have started continue under its throttle. Call it again to
        finish, or call `RebalanceAdmin.cancel_moves` to revert the moves in progress.

        Args:
            without: The IDs of brokers to move all replicas off, so that they can be stopped permanently.
                They stay marked as leaving until the next rebalance, and get no replicas of new topics.
            replicas: A new replication factor for every partition, including those that are added later.
                Where this changes a topic's factor, its `min_insync` becomes a majority of the replicas. None
                sets no new factor.
            throttle: The copy rate that all moves share, in bytes per second. New writes are replicated on
                top of it. It does not apply to topics with their own `catch_up_rate`. None sets no throttle,
                but the brokers' `limits.catch_up_bytes_per_second` always applies.
            at_once: The number of partitions to move concurrently.
            dry_run: Change nothing, and only return the planned moves.
            on_progress: Called with a `RebalanceProgress` about once per second.
            timeout: Seconds to wait. Moves that have started continue after a timeout.

        Returns:
            The moves, each with a `topic`, a `partition`, and the broker IDs `before` and `after`.

        Raises:
            InvalidRequest: Too few brokers would be left, a broker with replicas is neither running nor in
                `without`, or a move was cancelled. Also raised at the end if some partitions could not be
                moved because only stopped brokers have their records.
            InvalidConfig: `at_once` or `throttle` is too low.
            OperationTimeout: The moves did not finish in time.
        """
        _check_pace(throttle, at_once)
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        topics = {topic.name: topic for topic in await calls.describe(self._connection, (), deadline)}
        view = self._connection.view
        racks = _racks_of_running(view, without, replicas)
        _check_replica_brokers_running(topics, {*racks, *without})
        moves = _plan_moves(topics, racks, replicas)
        if not dry_run:
            await self._set_leaving({*without} & view.brokers.keys())
            lost = _partitions_without_source(topics, {*without} - _running_broker_ids(view))
            moves = [move for move in moves if (move.topic, move.partition) not in lost]
            await self._run_throttled(
                topics, moves, deadline, throttle=throttle, at_once=at_once, on_progress=on_progress
            )
            if replicas is not None:
                await self._store_replicas(topics, replicas)
            _raise_for_unmovable(lost)
        return moves

    async def set_replicas(
        self,
        name: str,
        replicas: int,
        *,
        min_insync: int | None = None,
        throttle: int | None = None,
        dry_run: bool = False,
        on_progress: Callable[[RebalanceProgress], None] | None = None,
        timeout: Duration = math.inf,
    ) -> list[Move]:
        """Change the replication factor of one topic, including its priority and dead-letter topics.

        The call spreads the topic evenly across the brokers, and waits until the new replicas are in sync.
        Producers and consumers are not interrupted. If the call is interrupted, repeat it to finish.

        Args:
            name: The name of an existing topic.
            replicas: The new number of replicas per partition.
            min_insync: The new `min_insync`. None means a majority if the replication factor changes, and the
                current value otherwise. Unless it is lower than `replicas`, the topic rejects writes while
                any of its brokers restarts.
            throttle: The copy rate that all moves share, in bytes per second. New writes are replicated on
                top of it. It does not apply to topics with their own `catch_up_rate`. None sets no throttle,
                but the brokers' `limits.catch_up_bytes_per_second` always applies.
            dry_run: Change nothing, and only return the planned moves.
            on_progress: Called with a `RebalanceProgress` about once per second.
            timeout: Seconds to wait. Moves that have started continue after a timeout.

        Returns:
            The moves, each with a `topic`, a `partition`, and the broker IDs `before` and `after`.

        Raises:
            UnknownTopic: The topic does not exist.
            InvalidConfig: A number is out of range.
            InvalidRequest: The topic is internal, too few brokers are running, a broker with one of its
                replicas is not running, or a move was cancelled.
            OperationTimeout: The moves did not finish in time.
        """
        if replicas < 1:
            raise InvalidConfig(key="replicas", reason=f"must be at least 1, not {replicas}")
        if min_insync is not None and not 1 <= min_insync <= replicas:
            raise InvalidConfig(key="min_insync", reason=f"must be from 1 to {replicas}, not {min_insync}")
        if is_reserved_name(name):
            raise InvalidRequest(reason=f"{name} is internal; only brokers change it")
        _check_pace(throttle, MOVES_AT_ONCE)
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        topics = {topic.name: topic for topic in await calls.describe(self._connection, (), deadline)}
        changed = _with_companions(name, topics)
        view = self._connection.view
        racks = _racks_of_running(view, [it.id for it in view.brokers.values() if it.leaving], replicas)
        _check_replica_brokers_running(changed, _running_broker_ids(view))
        moves = _plan_moves(topics, racks, replicas, only=changed)
        if not dry_run:
            await self._run_throttled(
                changed, moves, deadline, throttle=throttle, at_once=MOVES_AT_ONCE, on_progress=on_progress
            )
            await self._store_replicas(changed, replicas, min_insync)
        return moves

    async def _run_throttled(
        self,
        topics: Mapping[str, TopicView],
        moves: Sequence[Move],
        deadline: Deadline,
        *,
        throttle: int | None,
        at_once: int,
        on_progress: Callable[[RebalanceProgress], None] | None,
    ) -> None:
        """Run moves of these topics under a throttle, along with those that an interrupted call has left
        running.
        """
        planned = {(move.topic, move.partition) for move in moves}
        resumed = [move for move in interrupted_moves(topics) if (move.topic, move.partition) not in planned]
        for name in dict.fromkeys(move.topic for move in moves if move.is_copy):
            if throttle and topics[name].config["catch_up_rate"] != "-1":
                _log.warning(
                    "%s is not copied at the throttle but at its own catch_up_rate, which includes new"
                    " writes: its moves cannot finish while producers write faster",
                    name,
                )
        await self._run_moves([*resumed, *moves], at_once, on_progress, deadline, throttle or 0)

    async def _set_leaving(self, brokers: set[int]) -> None:
        """Mark exactly these brokers as leaving."""
        if brokers != {broker.id for broker in self._connection.view.brokers.values() if broker.leaving}:
            await calls.set_leaving(self._connection, brokers, self._connection.deadline(None))

    def _blocked_moves(self, moving: Iterable[TopicPartition]) -> dict[TopicPartition, str]:
        """Return the moves that are blocked, each with the reason."""
        view = self._connection.view
        found = {}
        for key in filter(self._is_moving, moving):
            state = view.topics[key.topic].partitions[key.partition]
            absent = sorted({*state.replicas} - _running_broker_ids(view))
            if state.leader is None:
                found[key] = "it has no leader" + (f"; broker {absent[0]} is unavailable" if absent else "")
            elif new := [broker for broker in absent if broker in state.target]:
                found[key] = f"its target, broker {new[0]}, is unavailable"
        return found

    async def _run_moves(
        self,
        moves: Sequence[Move],
        at_once: int,
        on_progress: Callable[[RebalanceProgress], None] | None,
        deadline: Deadline,
        throttle: int,
    ) -> None:
        """Run the moves, `at_once` at a time, until all are complete. Raises OperationTimeout and
        InvalidRequest.
        """
        waiting = [*moves]
        done = 0
        furthest = (0, 0.0)
        since = time.monotonic()
        moving: dict[TopicPartition, Move] = {}
        while waiting or moving:
            if not self._connection.left_s(deadline):
                why = [
                    f", which waits for {key.topic}-{key.partition} ({reason}),"
                    for key, reason in self._blocked_moves(moving).items()
                ]
                raise OperationTimeout(what="a rebalance" + "".join(why[:1]), timeout=deadline.timeout)
            while waiting and len(moving) < at_once:
                move = waiting.pop(0)
                with suppress(UnknownTopic):
                    await calls.reassign(
                        self._connection,
                        move.topic,
                        {move.partition: move.after},
                        self._connection.deadline(None),
                        throttle,
                    )
                    moving[TopicPartition(move.topic, move.partition)] = move
            if on_progress is not None:
                copied = await self._copied_fraction(moving)
                if (done, copied) > furthest:
                    furthest = (done, copied)
                    since = time.monotonic()
                on_progress(
                    RebalanceProgress(
                        done=done,
                        moving=len(moving),
                        total=len(moves),
                        copied=copied,
                        is_stuck=time.monotonic() - since > STUCK_SECONDS,
                        waiting=self._blocked_moves(moving),
                    )
                )
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS):
                    while all(map(self._is_moving, moving)):
                        await self._connection.changed()
                        self._connection.check()
            finished = [key for key in moving if not self._is_moving(key)]
            for key in finished:
                self._check_move_completed(moving.pop(key))
            done += len(finished)

    def _is_moving(self, key: TopicPartition) -> bool:
        topic = self._connection.view.topics.get(key.topic)
        return topic is not None and topic.partitions[key.partition].is_moving

    def _check_move_completed(self, move: Move) -> None:
        """Raise InvalidRequest if a move has ended with other replicas than planned.

        A move that somebody has cancelled ends too. The caller must not then believe that the broker which it
        wanted to empty can be stopped.
        """
        topic = self._connection.view.topics.get(move.topic)
        if topic is not None and {*topic.partitions[move.partition].replicas} != {*move.after}:
            raise InvalidRequest(
                reason=f"the move of {move.topic}-{move.partition} was cancelled or changed meanwhile,"
                " so the rebalance is not complete"
            )

    async def _copied_fraction(self, moving: Mapping[TopicPartition, Move]) -> float:
        """Return the fraction of records that the new replicas have copied."""
        view = self._connection.view
        questions = [
            OffsetQuestion(view.topics[key.topic], key.partition, with_replicas=True)
            for key in moving
            if key.topic in view.topics
        ]
        wanted = there = 0
        try:
            answers = await list_offsets(self._connection, questions, self._connection.deadline(POLL_SECONDS))
        except MillpondError:  # a leader is unavailable; the next report of progress asks again
            return 0.0
        for key, answer in answers.items():
            for broker in {*moving[key].after} - {*moving[key].before}:
                wanted += answer.log_end - answer.log_start
                there += max(0, answer.replica_ends.get(broker, 0) - answer.log_start)
        return there / wanted if wanted else 1.0

    async def _store_replicas(
        self, topics: Mapping[str, TopicView], replicas: int, min_insync: int | None = None
    ) -> None:
        """Set each topic's replication factor for new partitions, and its `min_insync`."""
        for name, topic in topics.items():
            wanted_min_insync = min_insync or min_insync_after(topic, replicas)
            if is_reserved_name(name) or (topic.replicas, topic.min_insync) == (replicas, wanted_min_insync):
                continue
            with suppress(UnknownTopic):
                await calls.alter_topic(
                    self._connection,
                    name,
                    self._connection.deadline(None),
                    partitions=None,
                    config={},
                    unset=(),
                    min_insync=wanted_min_insync,
                    replicas=replicas,
                )

    async def cancel_moves(self, *, timeout: Duration | None = None) -> list[TopicPartition]:
        """Cancel all reassignments in progress.

        The partitions keep their previous replicas. Afterwards, no broker is marked as leaving.

        Returns:
            The partitions whose reassignments were cancelled.
        """
        deadline = self._connection.deadline(timeout)
        cancelled = []
        topics = await calls.describe(self._connection, (), deadline)
        await self._set_leaving(set())
        for topic in topics:
            before = {
                each.partition: [one for one in each.replicas if one not in each.adding]
                for each in topic.partitions
                if each.is_moving
            }
            if before:
                await calls.reassign(self._connection, topic.name, before, deadline)
                cancelled += [TopicPartition(topic.name, partition) for partition in before]
        return cancelled


def _check_pace(throttle: int | None, at_once: int) -> None:
    if at_once < 1:
        raise InvalidConfig(key="at_once", reason=f"must be at least 1, not {at_once}")
    if throttle is not None and throttle < at_once:
        raise InvalidConfig(key="throttle", reason=f"{throttle} bytes a second is too low")


def _racks_of_running(view: ClusterView, without: Collection[int], replicas: int | None) -> dict[int, str]:
    """Return the rack of each broker that can take replicas. Raises InvalidRequest if they are too few."""
    racks = {broker: view.brokers[broker].rack for broker in sorted(_running_broker_ids(view) - {*without})}
    if len(racks) < (replicas or 1):
        available = "would be left" if without else "can take them; add a broker, or use fewer replicas"
        raise InvalidRequest(
            reason=f"{replicas or 1} replicas need as many brokers, and {len(racks)} {available}"
        )
    return racks


def _with_companions(name: str, topics: Mapping[str, TopicView]) -> dict[str, TopicView]:
    """Return a topic and the companions that inherit its settings. Raises UnknownTopic."""
    if name not in topics:
        raise UnknownTopic(topic=name)
    owner = owner_of(name, topics)
    return {
        each: topic
        for each, topic in topics.items()
        if f"{each}.".startswith(f"{name}.") and owner_of(each, topics) == owner
    }


def _check_replica_brokers_running(topics: Mapping[str, TopicView], expected: set[int]) -> None:
    """Raise InvalidRequest if a broker outside `expected` has replicas.

    Such a broker may only be restarting. The plan would take its replicas away, and perhaps no other broker
    could take them.
    """
    holders = {broker for topic in topics.values() for each in topic.partitions for broker in each.target}
    if absent := sorted(holders - expected):
        raise InvalidRequest(
            reason=f"broker {absent[0]} has replicas and is unavailable: bring it back, or rebalance without"
            f" it (--without {absent[0]}) if it is permanently lost"
        )


def _running_broker_ids(view: ClusterView) -> set[int]:
    return {broker.id for broker in view.brokers.values() if broker.state == "running"}


def _partitions_without_source(topics: Mapping[str, TopicView], gone: set[int]) -> dict[TopicPartition, bool]:
    """Return the leaderless partitions with a replica on a `gone` broker, which cannot be copied from
    anywhere. Each maps to whether it also has replicas on other brokers.
    """
    return {
        TopicPartition(name, each.partition): bool({*each.replicas} - {*each.adding} - gone)
        for name, topic in topics.items()
        for each in topic.partitions
        if each.leader is None and gone & {*each.replicas}
    }


def _raise_for_unmovable(lost: Mapping[TopicPartition, bool]) -> None:
    """Raise InvalidRequest, with advice, if `_partitions_without_source` has found any."""
    if not lost:
        return
    topic, partition = first = min(lost)
    more = f" and {len(lost) - 1} more" if len(lost) > 1 else ""
    way_out = (
        f"elect another replica (millpond cluster elect-leaders --topic {topic} --unclean)"
        if lost[first]
        else f"delete the topic (millpond topic delete {topic})"
    )
    raise InvalidRequest(
        reason=f"{topic}-{partition}{more} cannot be moved, because no running broker has all the records;"
        f" everything else was. Start the broker that has them, or {way_out}, and rebalance again"
    )


def _plan_moves(
    topics: Mapping[str, TopicView],
    racks: Mapping[int, str],
    replicas: int | None,
    only: Collection[str] | None = None,
) -> list[Move]:
    """Plan the moves. A partition that is already moving is planned from its target replicas."""
    partitions = {
        TopicPartition(name, each.partition): each.target
        for name, topic in topics.items()
        for each in topic.partitions
    }
    return plan(partitions, racks, replicas, only=only)

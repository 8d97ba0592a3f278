"""Reads a snapshot's *moment*: the state of groups, queues, scheduled messages and log ends between two
commits of transactions (rule 60).

`_copying` reads a moment in each of its rounds, and then copies the records up to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from millpond._core.backup.planning import lost_note
from millpond._core.backup.snapshot import (
    GroupPosition,
    QueueProgress,
    Snapshot,
)
from millpond._core.queue_topics import dead_letters, tiers
from millpond._transport.admin.ends import Logs, written_ends
from millpond._transport.backup import calls
from millpond._transport.backup.holding import CommitsSeen, Hold, between_commits
from millpond._transport.backup.holding_scheduled import while_nothing_is_due
from millpond._transport.backup.queue_states import QueueStates
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.membership import GROUPS_TOPIC
from millpond.backup._concurrency import SMALL_AT_ONCE, both, run_bounded
from millpond.backup._letters import LetterWatch, QueueKey
from millpond.backup._losses import find_losses, marks_of
from millpond.backup._scheduled import Scheduled, ScheduledReader
from millpond.backup._scope import Scope
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import TopicPartition

QUEUES_TOPIC: Final = "__queues"
"""The internal topic in which brokers store the progress of work queues."""
MOMENTS_MAX: Final = 3
"""How many moments are tried if a queue's state cannot be read to its end, as after a fail-over, or if
a new queue has had dead letters meanwhile.
"""


class Moment(NamedTuple):
    """Everything that transactions can change, as it was between two commits."""

    stored: calls.Stored
    positions: Mapping[str, calls.StoredGroup]
    queues: tuple[QueueProgress, ...]
    scheduled: Scheduled
    logs: Logs
    marks: Sequence[calls.Mark]
    """The moment is invalid if a log has lost records before one of these marks."""
    letters: LetterWatch


def _with_dead(queue: QueueProgress, offsets: Iterable[int]) -> QueueProgress:
    """Add to a state's `dead_offsets`. It has some already if it was taken from an earlier snapshot."""
    return queue._replace(dead_offsets=tuple(sorted({*queue.dead_offsets, *offsets})))


class MomentFinder:
    """Reads moments. What has not changed of a queue's progress, and all of it if it cannot be read, is taken
    from the `earlier` snapshots, which come newest first.
    """

    def __init__(
        self,
        connection: Connection,
        scope: Scope,
        scheduled: ScheduledReader,
        earlier: Sequence[Snapshot],
        commits: CommitsSeen,
    ) -> None:
        self._connection = connection
        self._scope = scope
        self._scheduled = scheduled
        self._commits = commits
        self.doubt = ""
        """Why the last moment may have a message twice, which another moment may avoid; or empty."""
        self.held_s = 0.0
        """For how long commits were held so far."""
        self._earlier = {
            (snapshot.topics[each.topic].id, each.partition, each.group): each
            for snapshot in reversed(earlier)
            for each in snapshot.queues
            if each.topic in snapshot.topics
        }
        self._states = QueueStates(connection)

    async def find(self, *, is_dry: bool) -> tuple[Moment, Hold | None]:
        """Read a moment. Also returns whether commits were held meanwhile, or None if that was not needed: in
        a dry run, or for a stopped broker.
        """
        left = MOMENTS_MAX
        stateless: set[QueueKey] = set()
        try:
            while True:
                left -= 1
                moment, hold = await self._begin(is_dry=is_dry)
                try:
                    queues = await self._states.complete(moment.queues)
                except MillpondError:
                    if not left:
                        raise
                    continue
                dead = await moment.letters.dead_offsets()
                # A queue that began after the states were read has a state the next time. If it has none
                # again, a program has written those letters.
                new = dead.keys() - {queue[:3] for queue in queues} - stateless
                stateless |= new
                if new and left:
                    continue
                if new:
                    self.doubt = (
                        "new queues kept making dead letters, which may be delivered again after a restore"
                    )
                queues = tuple(_with_dead(queue, dead.get(queue[:3], ())) for queue in queues)
                return moment._replace(queues=queues), hold
        finally:
            await self._states.clear()

    async def _begin(self, *, is_dry: bool) -> tuple[Moment, Hold | None]:
        """Read a moment while commits are held, with only the first part of each queue's state."""
        connection = self._connection
        self.doubt = ""
        letters = LetterWatch(connection, self._scope)
        await letters.begin()

        async def read_queues() -> tuple[calls.Stored, tuple[QueueProgress, ...]]:
            # The metadata belong to the moment: they name the queues that earlier commits have changed.
            stored = await calls.read_metadata(connection, connection.deadline(None), with_paused_keys=True)
            return stored, await self._read_queues(stored.requests.get("queues", ()))

        async def read() -> Moment:
            positions, (stored, queues) = await both(self._read_positions(), read_queues())
            await letters.end(self._states.letters)
            # Scheduled messages come after those, since a program may schedule one, then settle its input.
            scheduled = Scheduled() if is_dry else await self._scheduled.read()
            # Ends come last, so that no position lies past the records.
            logs = await self._scope.ask_readable(
                lambda asked: written_ends(connection, asked, connection.deadline(None))
            )
            logs = {key: letters.ends.get(key, log) for key, log in logs.items()}
            marks = [*self._states.marks, *marks_of(letters.starts), *marks_of(logs)]
            return Moment(stored, positions, queues, scheduled, logs, marks, letters)

        if is_dry or self._scope.stopped:
            return await read(), None
        chosen = [topic.id for topic in self._scope.topics.values()] if self._scope.topic_names else []
        outage = self._scope.outage
        (moment, hold), scheduled_hold = await while_nothing_is_due(
            connection,
            outage,
            self._scope.topics,
            lambda: between_commits(
                connection, outage, chosen, read, count_held=self._count_held, seen=self._commits
            ),
        )
        if moment.scheduled.messages and scheduled_hold is Hold.BROKEN:
            self.doubt = "scheduled messages could not be paused, so one may be sent twice after a restore"
        return moment, hold

    def _count_held(self, seconds: float) -> None:
        self.held_s += seconds

    async def resumed_positions(self, moment: Moment) -> dict[str, list[GroupPosition]]:
        """Return the offsets at which the groups continue, moved back where a log has lost records that they
        had read. This must be settled now: a restored log has other leader epochs, and could not reveal the
        loss.
        """
        groups = moment.positions.values()
        marks = [each.mark for group in groups for each in group.committed if each.mark is not None]
        losses = await find_losses(self._connection, self._scope, marks)
        found: dict[str, list[GroupPosition]] = {group: [] for group in moment.positions}
        for group, (committed, *_) in moment.positions.items():
            for position, mark in committed:
                if mark is None or mark not in losses:
                    found[group].append(position)
                    continue
                found[group].append(position._replace(next_offset=losses[mark]))
                self._scope.notes.append(lost_note(position, group))
        return found

    def report(self, hold: Hold | None) -> None:
        """Warn the operator of what could not be held while the snapshot's moment was read."""
        if self.doubt:
            self._scope.notes.append(self.doubt)
        risk = "transactions that committed during the backup may lack their offsets and acknowledgements"
        if hold is Hold.BROKEN:
            self._scope.missing_texts.add(f"commits could not be paused: {risk}")

    async def _read_positions(self) -> Mapping[str, calls.StoredGroup]:
        found = await calls.read_positions(self._connection, self._scope.outage)
        if self._scope.outage.affects(GROUPS_TOPIC):
            self._scope.missing_texts.add(
                f"a partition of {GROUPS_TOPIC} has no leader: the offsets of its groups are missing"
            )
        return found

    async def _read_queues(self, requests: Iterable[Mapping[str, Any]]) -> tuple[QueueProgress, ...]:
        await self._states.clear()
        self._scope.leave_out_deleted()
        known = self._connection.view.topics
        keys = {
            (TopicPartition(name, number), request["group"]): None
            for request in requests
            if request["topic"] in self._scope.topics
            for name in (*tiers(request["topic"], known), *dead_letters(request["topic"], known))
            if name in self._scope.topics
            for number in range(len(known[name].partitions))
        }
        found: dict[tuple[TopicPartition, str], QueueProgress] = {}

        async def read(key: tuple[TopicPartition, str]) -> None:
            outage, (partition, group) = self._scope.outage, key
            earlier = self._earlier.get((known[partition.topic].topic_id.hex(), partition.partition, group))
            if partition not in outage.down:
                with outage.tolerated(partition, QUEUES_TOPIC), self._scope.unless_deleted(partition.topic):
                    deadline = outage.deadline(QUEUES_TOPIC)
                    if (progress := await self._states.begin(*key, deadline, earlier)) is not None:
                        found[key] = progress
                    return
            if self._scope.is_deleted(partition.topic):
                return
            self._scope.missing_texts.add(
                f"workers of {group} may get messages of {partition.topic} again that were already done"
            )
            if earlier is not None:
                found[key] = earlier

        await run_bounded(read, keys, SMALL_AT_ONCE)
        return tuple(found[key] for key in sorted(found))

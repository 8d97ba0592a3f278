"""Keeps track of which topics a backup covers, and of what it cannot read (rule 25).

Topics may be created, changed and deleted while a backup runs. `writing` and `_moment` share one `Scope`.

What a snapshot lacks depends on the topic of the partition that was skipped:

- A user's topic has only the records of earlier snapshots there, and group offsets go no further. Later
  transactions lack their records in that partition.
- `__transactions`: a transaction that committed meanwhile may lack its offsets and acknowledgements.
- `__queues`: that partition's queues are as in the previous snapshot.
- `__groups`, `__scheduled`, `__schemas`: what that partition stores is missing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeVar

from millpond._core.backup.snapshot import (
    Gap,
)
from millpond._core.queue_topics import dead_letters, tiers
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.backup import calls
from millpond._transport.backup.outage import Outage
from millpond._transport.connection.connection import Connection
from millpond.wire.errors import (
    MillpondError,
    UnknownTopic,
)
from millpond.wire.records.record import TopicPartition

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Stopped:
    """The data that is missing from a stopped broker's data directory.

    The temporary broker that serves a copy of the directory does not report this itself.
    """

    absent: Sequence[TopicPartition] = ()
    """Partitions that are not in the directory."""
    doubts: Sequence[tuple[str, str]] = ()
    """Other data that may be missing, as `(topic, description)` pairs. An empty topic means all topics."""
    is_secured: bool = False
    """Whether the stopped broker required credentials. The temporary one always does."""


class Scope:
    """The topics of one backup, which change while it runs, and what it cannot read of them."""

    def __init__(self, connection: Connection, topic_names: tuple[str, ...], stopped: Stopped | None) -> None:
        self._connection = connection
        self.topic_names = topic_names
        """The topics that were asked for. Empty means all."""
        self.stopped = stopped
        self.topics: Mapping[str, calls.StoredTopic] = {}
        self.notes: list[str] = []
        self.outage = Outage(connection)
        self.damaged = dict.fromkeys(stopped.absent if stopped else (), "is not in the directory")
        self.missing_texts: set[str] = set()
        """Descriptions of missing things other than records."""

    def begin(self, stored: calls.Stored) -> None:
        """Choose among the cluster's topics. Raises UnknownTopic."""
        self.topics = self._select_topics(stored.topics, self.topic_names)

    def _select_topics(
        self, found: Mapping[str, calls.StoredTopic], names: Sequence[str]
    ) -> Mapping[str, calls.StoredTopic]:
        """The topics of these names and their companions, or all. Those that are being restored are left
        out.
        """
        known = self._connection.view.topics
        chosen = found
        if names:
            if missing := [name for name in names if name not in found or name not in known]:
                raise UnknownTopic(topic=missing[0])
            together = {one for name in names for one in (*tiers(name, known), *dead_letters(name, known))}
            chosen = {name: topic for name, topic in found.items() if name in together}
        restoring = [name for name, topic in chosen.items() if "restoring" in topic.request.get("config", {})]
        note = f"left out, because they are being restored: {', '.join(restoring)}"
        if restoring and note not in self.notes:
            self.notes.append(note)
        return {name: topic for name, topic in chosen.items() if name in known and name not in restoring}

    def is_readable(self, key: TopicPartition) -> bool:
        """Whether a partition is neither down nor damaged."""
        return key not in self.outage.down and key not in self.damaged

    def describe_gaps(self, ends: Mapping[TopicPartition, int]) -> Iterator[Gap]:
        """Say what is missing, given where the copies of unreadable partitions end."""
        for key, end in ends.items():
            has = f"its records from offset {end} on are missing" if end else "all its records are missing"
            why = self.damaged.get(key, "has no leader")
            yield Gap(key.topic, f"{key.topic}-{key.partition} {why}: {has}, also those of transactions")
        for topic, text in self.stopped.doubts if self.stopped else ():
            if not topic or topic in self.topics:
                yield Gap(topic, text)

    async def add_new_topics(self) -> set[str]:
        """Add the topics that were created meanwhile, since a transaction before the cut may have written to
        them. Return their names.
        """
        now = await calls.read_metadata(self._connection, self._connection.deadline(None))
        self.leave_out_deleted()
        names = [name for name in self.topic_names if name in self.topics and name in now.topics]
        chosen = self._select_topics(now.topics, names) if names or not self.topic_names else {}
        new = {name: topic for name, topic in chosen.items() if name not in self.topics}
        self.topics = {**self.topics, **new}
        return set(new)

    async def add_new_partitions(self) -> bool:
        """As `add_new_topics`, for topics that have grown. Return whether there are any."""
        grown = await calls.read_grown(self._connection, self.topics)
        self.topics = {**self.topics, **grown}
        self.leave_out_deleted()
        return bool(grown)

    async def adopt_changed_policies(self) -> bool:
        """Adopt the settings of topics whose cleanup policy has changed meanwhile: the copy of a topic that
        has become compacted may have gaps. Return whether there are any.
        """
        now = await calls.read_metadata(self._connection, self._connection.deadline(None))
        changed = {
            name: topic._replace(request={**topic.request, "config": later.request["config"]})
            for name, topic in self.topics.items()
            if (later := now.topics.get(name))
            and later.id == topic.id
            and _cleanup_policy(later) != _cleanup_policy(topic)
        }
        self.topics = {**self.topics, **changed}
        return bool(changed)

    def leave_out_deleted(self) -> bool:
        """Leave out the topics that were deleted since this run began. Return whether there are any."""
        gone = sorted(filter(self.is_deleted, self.topics))
        if gone:
            self.notes.append(f"left out, because they were deleted meanwhile: {', '.join(gone)}")
            self.topics = {name: topic for name, topic in self.topics.items() if name not in gone}
        return bool(gone)

    def is_deleted(self, name: str) -> bool:
        """Whether a topic was deleted, even if another topic has its name now."""
        topic = self._connection.view.topics.get(name)
        return topic is None or name not in self.topics or topic.topic_id != self.topics[name].id

    @contextmanager
    def unless_deleted(self, name: str) -> Iterator[None]:
        """Leave the block without an error if it fails because the topic was deleted."""
        try:
            yield
        except UnknownTopic:
            if not self.is_deleted(name):
                raise

    async def ask_readable(self, ask: Callable[[Sequence[OffsetQuestion]], Awaitable[T]]) -> T:
        """Ask about all partitions, and again without those that turn out to be deleted or down."""
        self.leave_out_deleted()
        while True:
            questions = [
                OffsetQuestion(self._connection.view.topics[name], partition)
                for name, topic in self.topics.items()
                for partition in range(topic.request["partitions"])
                if self.is_readable(TopicPartition(name, partition))
            ]
            try:
                return await ask(questions)
            except UnknownTopic:
                if not self.leave_out_deleted():
                    raise
            except MillpondError as error:
                self.outage.note_error(error)
                if all(
                    self.is_readable(TopicPartition(each.topic.name, each.partition)) for each in questions
                ):
                    raise


def _cleanup_policy(topic: calls.StoredTopic) -> str:
    return str(topic.request.get("config", {}).get("cleanup_policy", "delete"))

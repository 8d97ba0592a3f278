"""Decides which cluster a restore means, where one place has the snapshots of several.

A cluster that was restored or promoted *continues* its origin: the notes of its topics say so (rule M6). One
that has merely started in the place of a lost cluster does not, whatever its services have written since.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from millpond._core.backup.snapshot import Snapshot, TopicCopy
from millpond.wire.origins import lineage_of, topic_mark_of


def candidates(lasts: Sequence[Snapshot], names: Collection[str]) -> list[Snapshot]:
    """Of the last snapshots of several clusters, the newest first, return those that a restore may mean.

    That is none that a later one continues, and an empty one only if all are empty. With `names`, only these
    topics count.
    """
    found = []
    later_marks: set[int] = set()
    for snapshot in lasts:
        topics = _topics_of(snapshot, names)
        if later_marks.isdisjoint(map(_own_mark, topics)):
            found.append(snapshot)
        later_marks.update(mark for topic in topics for mark in _marks_of(topic))
    return [snapshot for snapshot in found if _has_had_messages(snapshot, names)] or found


def left_behind(earlier: Snapshot, later: Snapshot) -> list[str]:
    """Return the topics of `earlier` that have had records, and that `later` does not continue."""
    marks = {mark for topic in later.topics.values() for mark in _marks_of(topic)}
    return [
        name
        for name, topic in sorted(earlier.topics.items())
        if _own_mark(topic) not in marks and any(copy.end for copy in topic.partitions)
    ]


def continues(topic_id: bytes, config: Mapping[str, str], copy: TopicCopy) -> bool:
    """Whether a topic is the one of which a snapshot has this copy, or was restored or promoted from that."""
    origins = lineage_of(topic_id, config).origins
    return _own_mark(copy) in (topic_mark_of(topic_id), *(origin.mark for origin in origins))


def _topics_of(snapshot: Snapshot, names: Collection[str]) -> list[TopicCopy]:
    return [topic for name, topic in snapshot.topics.items() if not names or name in names]


def _own_mark(topic: TopicCopy) -> int:
    return topic_mark_of(bytes.fromhex(topic.id))


def _marks_of(topic: TopicCopy) -> list[int]:
    """Return the marks of a topic and of its origins."""
    topic_id = bytes.fromhex(topic.id)
    lineage = lineage_of(topic_id, topic.request.get("config", {}))
    return [topic_mark_of(topic_id), *(origin.mark for origin in lineage.origins)]


def _has_had_messages(snapshot: Snapshot, names: Collection[str]) -> bool:
    """Whether the topics ever had a record. Scheduled messages count for any topic."""
    has_records = any(copy.end for topic in _topics_of(snapshot, names) for copy in topic.partitions)
    return has_records or any(piece.size for piece in snapshot.scheduled)

"""Decides what a standby's copies continue from, which have to begin anew, and what a moment keeps (rule M3).

A partition's copy has the pieces of a backup. One whose `file` is `APPLIED` stands for records that the
standby's log has. Any other names a staged record.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from dataclasses import replace
from typing import Final

from millpond._core.backup.companions import owners_first, owners_of
from millpond._core.backup.planning import within
from millpond._core.backup.rights import RIGHTS
from millpond._core.backup.snapshot import (
    SKIPS,
    GroupPosition,
    PartitionCopy,
    Piece,
    RecordStamp,
    Snapshot,
    TopicCopy,
)
from millpond._core.mirror.head import Head, Mark, Moment
from millpond.wire.records.record import TopicPartition

APPLIED: Final = ""
STAGED: Final = "staged:"
"""The prefix of the `file` of a staged piece. The offset of its record follows."""
DELETED_MS: Final = 86_400_000
"""How long a standby keeps a topic that its source has deleted."""


def applied_piece(start: int, end: int, epoch: int) -> Piece:
    return Piece(APPLIED, 0, 0, 0, start, end, epoch)


def staged_offset(piece: Piece) -> int:
    return int(piece.file.removeprefix(STAGED))


def staged_pieces(copy: PartitionCopy) -> list[Piece]:
    return [piece for piece in copy.pieces if piece.file != APPLIED]


def applied_end(copy: PartitionCopy) -> int:
    """Return up to where a copy relies on the standby's log; 0 if it does not."""
    return max((piece.end for piece in copy.pieces if piece.file == APPLIED), default=0)


def first_staged_offset(head: Head) -> int | None:
    """Return the offset of the first staged record that a head needs."""
    snapshots = [head.unfinished, head.complete and head.complete.snapshot]
    topics = [topic for snapshot in snapshots if snapshot for topic in snapshot.topics.values()]
    copies = [copy for topic in topics for copy in topic.partitions]
    return min((staged_offset(piece) for copy in copies for piece in staged_pieces(copy)), default=None)


def ids_of(snapshot: Snapshot) -> dict[str, str]:
    return {name: topic.id for name, topic in snapshot.topics.items()}


# --- partitions -----------------------------------------------------------------------------------------


def applied_to(copy: PartitionCopy, log_end: int) -> PartitionCopy:
    """Return a copy in which one piece stands for all that the standby's log has."""
    if not log_end:
        return copy
    begun = [piece for piece in copy.pieces if piece.start < log_end]
    epoch = begun[-1].epoch if begun else copy.term
    staged = [piece for piece in staged_pieces(copy) if piece.end > log_end]
    rest = [piece._replace(start=max(piece.start, log_end)) for piece in staged]
    return replace(copy, end=max(copy.end, log_end), pieces=(applied_piece(0, log_end, epoch), *rest))


def direct_copy(log_end: int, mark: Mark | None, last_record: RecordStamp | None) -> PartitionCopy:
    """Return the copy of a partition that is being filled directly: all that the standby's log has. `mark`
    was stored before the last append, if there was one.
    """
    if mark is None or not log_end:
        return PartitionCopy()
    pieces = (applied_piece(0, log_end, mark.epoch),)
    return PartitionCopy(
        end=log_end, term=mark.epoch, pieces=pieces, chain=mark.chain, last_record=last_record
    )


def resumable(copy: PartitionCopy) -> PartitionCopy:
    """Return a copy as the next run has to see it.

    After a fail-over, the source's log may begin earlier again, because its followers delete later. A backup
    would then copy it all. A standby can do without records that the source has once let go.
    """
    return replace(copy, log_start=0) if applied_end(copy) else copy


def continues(copy: PartitionCopy, log_end: int) -> bool:
    """Whether a run has built on the standby's log, which ends at `log_end`. If not, the source has other
    records than that log, or the run could not tell.
    """
    if max(applied_end(copy), copy.log_start) < log_end:
        return False
    return all(piece.start >= log_end for piece in staged_pieces(copy))


# --- topics ---------------------------------------------------------------------------------------------


def copy_id(head: Head, topic_id: str) -> str:
    """Return the id of the copy that the mirror now makes of a source's topic."""
    return f"{topic_id}-{head.generations.get(topic_id, 0)}"


def is_placed(head: Head, name: str, topic_id: str) -> bool:
    """Whether the standby's topic of this name is the copy that the mirror now makes."""
    placed_copy, _ = head.placed.get(name, ("", ""))
    return placed_copy == copy_id(head, topic_id)


def direct_topics(head: Head, ids: Mapping[str, str]) -> list[str]:
    """Return the topics that are filled directly, owners first: the last complete moment does not have them,
    and their owners do not have to be replaced.
    """
    complete = {} if head.complete is None else head.complete.copy_ids

    def must_be_replaced(name: str) -> bool:
        return name in complete and complete[name] != copy_id(head, ids[name])

    new = [name for name in owners_first(ids) if name not in complete]
    return [name for name in new if not any(map(must_be_replaced, owners_of(ids, name)))]


def earlier_copies(head: Head) -> dict[str, TopicCopy]:
    """Return the copies that the next run continues from, by the id of their topic. It lacks the topics that
    are filled directly, for which the standby's logs say how far they are.
    """
    found = {}
    if head.complete is not None:
        for name, topic in head.complete.snapshot.topics.items():
            if head.complete.copy_ids[name] == copy_id(head, topic.id):
                found[topic.id] = _only_applied(topic) if head.has_outdated_moment else topic
    if head.unfinished is not None:
        for topic in head.unfinished.topics.values():
            # A run that ends early may not have come to every partition.
            is_whole = len(topic.partitions) == topic.request["partitions"]
            if is_whole:
                found[topic.id] = topic
    return {
        key: replace(topic, partitions=tuple(map(resumable, topic.partitions)))
        for key, topic in found.items()
    }


def begin_anew(head: Head, name: str, ids: Mapping[str, str]) -> None:
    """Let the next run make a new copy of a topic, its owners and their companions: the standby can replace a
    topic only together with those. `ids` are the source's topics.
    """

    def root_of(member: str) -> str:
        return [member, *owners_of(ids, member)][-1]

    family = {ids[member] for member in ids if root_of(member) == root_of(name)}
    for topic_id in family:
        head.generations[topic_id] = head.generations.get(topic_id, 0) + 1
    if head.unfinished is not None:
        others = {key: topic for key, topic in head.unfinished.topics.items() if topic.id not in family}
        head.unfinished = replace(head.unfinished, topics=others)


# --- moments --------------------------------------------------------------------------------------------


def gaps_in(earlier: Moment | None, later: Moment) -> Iterator[str]:
    """Describe the records that the source has deleted before the mirror could copy them."""
    if earlier is None:
        return
    for name, topic in later.snapshot.topics.items():
        if earlier.copy_ids.get(name) != later.copy_ids[name]:
            continue
        pairs = zip(earlier.snapshot.topics[name].partitions, topic.partitions, strict=False)
        for number, (before, after) in enumerate(pairs):
            if after.log_start > before.end:
                offsets = f"offsets {before.end:,} to {after.log_start - 1:,}"
                yield f"gap in {name}-{number}: the source has deleted {offsets} before they were copied"


def made_anew(earlier: Moment | None, later: Moment) -> Iterator[str]:
    """Describe the topics whose name the source has given to a new topic."""
    old_ids = {} if earlier is None else ids_of(earlier.snapshot)
    for name, topic in later.snapshot.topics.items():
        if old_ids.get(name, topic.id) != topic.id:
            yield f"the source has made {name} anew, and the standby has replaced its copy"


def moment_of(head: Head, snapshot: Snapshot, at_ms: int, stable_ends: Mapping[str, list[int]]) -> Moment:
    """Make a snapshot the moment after the head's last complete one, with the deleted topics that stay."""
    requests = {kind: its for kind, its in snapshot.requests.items() if kind not in RIGHTS}
    copy_ids = {name: copy_id(head, topic.id) for name, topic in snapshot.topics.items()}
    snapshot = replace(snapshot, requests=requests, last_erasure=head.last_erasure)
    moment = Moment(snapshot, at_ms, stable_ends, copy_ids, {})
    if head.complete is None:
        return moment
    return _with_deleted(moment, head.complete)


def _with_deleted(moment: Moment, earlier: Moment) -> Moment:
    """Add the topics of an earlier moment that the source has deleted less than a day ago, with their
    positions, skips and queues. Their scheduled messages go.
    """
    old = earlier.snapshot
    old_ids = ids_of(old)
    copy_ids = dict(moment.copy_ids)
    deleted_ms = {}
    for name in owners_first(old.topics.keys() - copy_ids.keys()):
        since_ms = min(earlier.deleted_ms.get(name, moment.at_ms), moment.at_ms)
        keeps_owners = all(
            copy_ids.get(owner) == earlier.copy_ids[owner] for owner in owners_of(old_ids, name)
        )
        if keeps_owners and moment.at_ms - since_ms < DELETED_MS:
            copy_ids[name] = earlier.copy_ids[name]
            deleted_ms[name] = since_ms
    if not deleted_ms:
        return moment

    new = moment.snapshot
    # Staged records would keep all later ones in `__standby`, and later moments do not say which of their
    # transactions to leave out.
    kept = {name: _only_applied(old.topics[name]) for name in deleted_ms}
    ends = {
        TopicPartition(name, number): copy.end
        for name, topic in kept.items()
        for number, copy in enumerate(topic.partitions)
    }
    groups = dict(new.groups)
    for group, positions in within(old.groups, ends, lambda _: None):
        groups[group] = groups.get(group, ()) + positions
    settings = [queue for queue in old.requests.get("queues", ()) if queue["topic"] in deleted_ms]
    requests = {**new.requests, "queues": [*new.requests.get("queues", ()), *settings]}
    if skips := [each for each in old.skips if each.topic in deleted_ms and each.group in groups]:
        requests[SKIPS] = [*new.skips, *skips]
    snapshot = replace(
        new,
        topics={**new.topics, **kept},
        groups=groups,
        queues=new.queues + tuple(queue for queue in old.queues if queue.topic in deleted_ms),
        requests=requests,
    )
    stable_ends = {name: earlier.stable_ends[name] for name in deleted_ms}
    return Moment(snapshot, moment.at_ms, {**moment.stable_ends, **stable_ends}, copy_ids, deleted_ms)


def _only_applied(topic: TopicCopy) -> TopicCopy:
    """Return a topic without its staged records."""
    partitions = []
    for copy in topic.partitions:
        pieces = tuple(piece for piece in copy.pieces if piece.file == APPLIED)
        partitions.append(copy.truncated_to(pieces, max(applied_end(copy), copy.log_start)))
    return replace(topic, partitions=tuple(partitions))


def deleted_first(moment: Moment) -> list[str]:
    """Return the topics that a moment has kept for longest. No companion outlasts its owner that way."""
    first_ms = min(moment.deleted_ms.values(), default=0)
    return sorted(name for name, at_ms in moment.deleted_ms.items() if at_ms == first_ms)


def without_deleted(moment: Moment, names: Container[str]) -> Moment:
    """Return a moment without some of the topics that it only keeps."""
    snapshot = moment.snapshot
    topics = {name: topic for name, topic in snapshot.topics.items() if name not in names}
    return moment._replace(
        snapshot=replace(snapshot, topics=topics),
        copy_ids={name: moment.copy_ids[name] for name in topics},
        deleted_ms={name: at_ms for name, at_ms in moment.deleted_ms.items() if name not in names},
    )


def positions_of(moment: Moment) -> dict[str, list[GroupPosition]]:
    """Return the positions that a promotion stores, by group. A group that has only deleted topics yields its
    name to a queue that the source has made since (rule G2).
    """
    snapshot = moment.snapshot
    live_topics = snapshot.topics.keys() - moment.deleted_ms.keys()
    queues = {
        queue["group"] for queue in snapshot.requests.get("queues", ()) if queue["topic"] in live_topics
    }
    found = {}
    for group, positions in snapshot.groups.items():
        needed_topics = live_topics if group in queues else snapshot.topics
        if any(position.topic in needed_topics for position in positions):
            found[group] = [position for position in positions if position.topic in snapshot.topics]
    return found


def forget_unused(head: Head) -> None:
    """Drop what a head knows about copies that its complete moment has, or that no longer exist."""
    assert head.complete is not None, "a moment has just been applied"
    topic_ids = {topic.id for topic in head.complete.snapshot.topics.values()}
    head.generations = {key: number for key, number in head.generations.items() if key in topic_ids}
    head.marks = {}

"""Decides which part of an earlier copy of a partition can be reused, so that only the rest is read.

`backup/_copying.py` asks before it copies.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile

from millpond._core.backup.snapshot import NO_TERM, GroupPosition, PartitionCopy, Piece, TopicCopy
from millpond.wire.records.record import TopicPartition


def usable(
    before: PartitionCopy | None,
    files: Container[str],
    *,
    log_start: int,
    end: int,
    term: int,
    only_at_end: int | None = None,
) -> PartitionCopy:
    """Return the part of `before` that the log still has; the records after that part must be read. `files`:
    the backup files that still exist. `term`: the current leader epoch.

    With `only_at_end`, the copy is used only if the log still ends there, and nothing has to be added.
    """
    nothing = PartitionCopy(log_start=log_start, end=log_start, term=term)
    if before is None or before.term == NO_TERM or not before.log_start <= log_start <= before.end:
        return nothing
    if any(piece.file not in files for piece in before.pieces):
        return nothing
    if only_at_end is not None and not only_at_end == before.end == end:
        return nothing
    return before.from_here_on(log_start)


def lacking(pieces: Iterable[Piece], sizes: Mapping[str, int | None]) -> set[str]:
    """Return the files of these pieces that are missing or too short. `sizes`: the size of each existing
    file, or None if unknown.
    """
    return {
        piece.file
        for piece in pieces
        if (size := sizes.get(piece.file, 0)) is not None and size < piece.at + piece.size
    }


def durable(copy: PartitionCopy, files: Container[str]) -> PartitionCopy:
    """Return the leading part of a copy whose pieces are all in the written `files`."""
    pieces = tuple(takewhile(lambda piece: piece.file in files, copy.pieces))
    if pieces == copy.pieces:
        return copy
    return copy.truncated_to(pieces, pieces[-1].end if pieces else copy.log_start)


def fallback_copy(
    own: PartitionCopy | None, before: TopicCopy | None, partition: int, files: Container[str]
) -> PartitionCopy:
    """For a partition that cannot be read, return the longest copy from this run or an earlier one."""
    found = [own or PartitionCopy()]
    if before is not None and partition < len(before.partitions):
        found.append(durable(before.partitions[partition], files))
    return max(found, key=lambda copy: copy.end)


def merged(found: Iterable[TopicCopy]) -> dict[str, TopicCopy]:
    """Return the copies to continue from, by topic id: the longest one of each partition."""
    copies: dict[str, TopicCopy] = {}
    for topic in found:
        if (known := copies.get(topic.id)) is not None:
            pairs = zip(known.partitions, topic.partitions, strict=False)
            longer = [max(pair, key=lambda copy: copy.end) for pair in pairs]
            rest = max(known.partitions, topic.partitions, key=len)[len(longer) :]
            topic = TopicCopy(id=topic.id, request=topic.request, partitions=(*longer, *rest))  # noqa: PLW2901 - of both
        copies[topic.id] = topic
    return copies


def lost_note(position: GroupPosition, group: str) -> str:
    """Say that a group's position was moved back."""
    return f"{position.topic}-{position.partition} has lost records that {group!r} had read"


def within(
    groups: Mapping[str, Sequence[GroupPosition]],
    ends: Mapping[TopicPartition, int],
    note: Callable[[str], None],
    cut_short: Container[TopicPartition] = (),
) -> Iterator[tuple[str, tuple[GroupPosition, ...]]]:
    """Yield each group's positions in the partitions of `ends`, capped at those ends. A position can lie past
    the end after an unclean election; that is reported to `note`, except in partitions that are `cut_short`.
    """
    for group, positions in groups.items():
        found = [each for each in positions if (each.topic, each.partition) in ends]
        for at, position in enumerate(found):
            key = TopicPartition(position.topic, position.partition)
            if position.next_offset > (end := ends[key]):
                if key not in cut_short:
                    note(lost_note(position, group))
                found[at] = position._replace(next_offset=end)
        if found:
            yield group, tuple(found)

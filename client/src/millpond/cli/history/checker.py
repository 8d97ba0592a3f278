"""Checks a history for violations of the log's guarantees, and names each one.

The names are those of Jepsen's Kafka workload where it has one. The first pass reconstructs each partition's
content from the reads and acknowledgements; the second checks the history against that content.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from millpond.cli.history.operations import (
    FAIL,
    INVOKE,
    OK,
    Assign,
    Delete,
    Gap,
    Operation,
    Poll,
    Refused,
    Send,
    Settings,
    Trim,
)
from millpond.cli.history.transactions import Transactions


class Anomaly(NamedTuple):
    """One violation of a guarantee."""

    name: str
    partition: str
    detail: str


@dataclass
class _Partition:
    """What a history reveals about one partition."""

    name: str
    is_kept: bool = True
    """Whether acknowledged records must never be lost (see `Settings`)."""
    is_deleted: bool = False
    trimmed_to: int = 0
    """Records before this offset may be gone."""
    gaps: list[Gap] = field(default_factory=list)
    at: dict[int, str] = field(default_factory=dict)
    """Values by offset, as first read or acknowledged."""
    offsets: dict[str, int] = field(default_factory=dict)
    """Offsets by value, as first read or acknowledged."""
    read: dict[str, int] = field(default_factory=dict)
    """The values that were read, each with its highest offset."""
    sends: list[Send] = field(default_factory=list)
    """Completed sends, in order of completion."""
    invoked: dict[str, int] = field(default_factory=dict)
    """Values in the order in which they were sent."""
    polls: list[Poll | Assign | Gap] = field(default_factory=list)

    @cached_property
    def read_up_to(self) -> int:
        """The highest offset that was read. It is cached, so use it only in the second pass."""
        return max(self.read.values(), default=-1)

    @cached_property
    def known_offsets(self) -> list[int]:
        """The offsets with a known value, in order. They are cached, so use them only in the second pass."""
        return sorted(self.at)


def check(history: Sequence[Operation]) -> list[Anomaly]:
    """Return all anomalies in a history."""
    partitions: dict[str, _Partition] = {}
    found: list[Anomaly] = []
    transactions = Transactions(history)
    for operation in map(transactions.resolve, history):
        if not hasattr(operation, "partition"):
            continue
        name = operation.partition
        partition = partitions.setdefault(name, _Partition(name))
        match operation:
            case Settings(is_kept=is_kept):
                partition.is_kept = is_kept
            case Send():
                found += _check_send(partition, operation)
            case Poll():
                found += _check_poll(partition, operation)
            case Assign():
                partition.polls.append(operation)
            case Gap():
                partition.polls.append(operation)
                partition.gaps.append(operation)
            case Trim(offset=offset):
                partition.trimmed_to = max(partition.trimmed_to, offset)
            case Delete():
                partition.is_deleted = True
            case Refused(offset=offset, error=error):
                found.append(Anomaly("out-of-range", name, f"{offset}: {error}"))
    for partition in partitions.values():
        found += _find_lost_records(partition)
        found += _find_aborted_reads(partition)
        found += _find_unordered_sends(partition)
        by_process: dict[str, list[Poll | Assign | Gap]] = {}
        for poll in partition.polls:
            by_process.setdefault(poll.process, []).append(poll)
        for polls in by_process.values():
            found += _check_poll_order(partition, polls)
        found += _check_high_watermarks(partition)
        found += _find_unexplained_gaps(partition)
    found += _find_torn_transactions(transactions, partitions)
    found += (Anomaly(*each) for each in transactions.reads())
    return found


# --- what each value and each offset is ------------------------------------------------------------------


def _check_send(partition: _Partition, send: Send) -> Iterator[Anomaly]:
    if send.kind == INVOKE:
        for value in send.values:
            partition.invoked.setdefault(value, len(partition.invoked))
        return
    partition.sends.append(send)
    if send.kind == OK and send.acks == "all" and partition.is_kept and send.offset is not None:
        for offset, value in enumerate(send.values, start=send.offset):
            yield from _check_placement(partition, offset, value, "acknowledged")


def _check_poll(partition: _Partition, poll: Poll) -> Iterator[Anomaly]:
    partition.polls.append(poll)
    for offset, value in poll.records:
        if poll.isolation == "committed":
            partition.read[value] = max(offset, partition.read.get(value, -1))
        yield from _check_placement(partition, offset, value, f"read by {poll.process}")
        if 0 <= poll.high_watermark <= offset:
            told = f"{poll.process} read {offset}, with the high watermark at {poll.high_watermark}"
            yield Anomaly("nonmonotonic-hw", partition.name, told)


def _check_placement(partition: _Partition, offset: int, value: str, how: str) -> Iterator[Anomaly]:
    """Note that a value was seen at an offset. Yield an anomaly if either was seen with another before."""
    known = partition.at.setdefault(offset, value)
    if known != value:
        told = f"{offset} is {known}, and {value} as {how}"
        yield Anomaly("inconsistent-offsets", partition.name, told)
    elsewhere = partition.offsets.setdefault(value, offset)
    if elsewhere != offset:
        told = f"{value} is at {elsewhere}, and at {offset} as {how}"
        yield Anomaly("duplicate", partition.name, told)


# --- what was acknowledged, and what failed --------------------------------------------------------------


def _find_lost_records(partition: _Partition) -> Iterator[Anomaly]:
    """Find acknowledged records that nobody read: `lost-write` if a later offset was read, and else
    `unseen`.
    """
    if not partition.is_kept or partition.is_deleted:
        return
    for send in partition.sends:
        if send.kind != OK or send.acks != "all":
            continue
        for value in send.values:
            offset = partition.offsets.get(value, -1)
            if value not in partition.read and not 0 <= offset < partition.trimmed_to:
                name = "lost-write" if offset <= partition.read_up_to else "unseen"
                yield Anomaly(name, partition.name, f"{value}, acknowledged at {offset} to {send.process}")


def _find_aborted_reads(partition: _Partition) -> Iterator[Anomaly]:
    """Find records that were read although their send has failed for certain (G1a)."""
    for send in partition.sends:
        if send.kind == FAIL:
            for value in send.values:
                if value in partition.read:
                    yield Anomaly("G1a", partition.name, f"{value} was not written: {send.error}")


def _find_torn_transactions(
    transactions: Transactions, partitions: Mapping[str, _Partition]
) -> Iterator[Anomaly]:
    """Find transactions of which some records were read, while no client read the rest."""
    for name, sends in transactions.acknowledged.items():
        missing = []
        seen = []
        for send in sends:
            partition = partitions[send.partition]
            if partition.is_deleted or not partition.is_kept or send.offset is None:
                continue
            for offset, value in enumerate(send.values, start=send.offset):
                if value in partition.read:
                    seen.append(value)
                elif partition.trimmed_to <= offset <= partition.read_up_to:
                    missing.append((send.partition, value))
        if missing and seen:
            told = f"{name}: {seen[0]} was read, and {missing[0][1]} is not there"
            yield Anomaly("torn-transaction", missing[0][0], told)


def _find_unordered_sends(partition: _Partition) -> Iterator[Anomaly]:
    """Find acknowledged sends of one process whose offsets are not in the order of sending."""
    if not partition.is_kept:
        return
    latest: dict[str, tuple[int, str]] = {}
    acknowledged = [
        send for send in partition.sends if send.kind == OK and send.acks == "all" and send.values
    ]
    for send in sorted(acknowledged, key=lambda send: partition.invoked.get(send.values[0], -1)):
        if send.offset is None:
            continue
        offset, value = latest.get(send.process, (-1, ""))
        if send.offset <= offset:
            told = f"{send.process} sent {value} at {offset}, then {send.values[0]} at {send.offset}"
            yield Anomaly("nonmonotonic-send", partition.name, told)
        latest[send.process] = (send.offset, send.values[0])


# --- the order of what one process read -------------------------------------------------------------------


def _check_poll_order(partition: _Partition, polls: list[Poll | Assign | Gap]) -> Iterator[Anomaly]:
    """Find the places where one process has read an offset again, or has skipped a record."""
    expected: int | None = None
    for poll in polls:
        if isinstance(poll, Assign):
            expected = poll.offset
            continue
        if isinstance(poll, Gap):
            expected = poll.resumed_at
            continue
        offsets = [offset for offset, _ in poll.records]
        if not offsets:
            continue
        for before, after in pairwise(offsets):
            yield from _check_next_offset(partition, poll, before + 1, after, "int-")
        if expected is not None:
            yield from _check_next_offset(partition, poll, expected, offsets[0], "")
        expected = offsets[-1] + 1


def _check_next_offset(
    partition: _Partition, poll: Poll, expected: int, offset: int, within: str
) -> Iterator[Anomaly]:
    """Check one step of a reader. `within` is the anomaly's prefix: `int-` for a step inside one poll."""
    if offset < expected:
        told = f"{poll.process} read {offset} where {expected} is next"
        yield Anomaly(f"{within}nonmonotonic-poll", partition.name, told)
    from_offset = max(expected, partition.trimmed_to)
    known = partition.known_offsets
    first = bisect_left(known, from_offset)
    if first < len(known) and known[first] < offset:
        told = f"{poll.process} read {offset} where {expected} is next, over {known[first]}"
        yield Anomaly(f"{within}poll-skip", partition.name, told)


def _find_unexplained_gaps(partition: _Partition) -> Iterator[Anomaly]:
    """Find gaps that no trim explains."""
    for gap in partition.gaps:
        if gap.resumed_at > partition.trimmed_to:
            told = f"{gap.process} lost {gap.offset} to {gap.resumed_at}, trimmed to {partition.trimmed_to}"
            yield Anomaly("gap", partition.name, told)


def _check_high_watermarks(partition: _Partition) -> Iterator[Anomaly]:
    """Find high watermarks that move back within one subscription (one broker, one leader epoch)."""
    latest: dict[str, int] = {}
    for poll in partition.polls:
        if isinstance(poll, Poll) and poll.session:
            known = latest.get(poll.session, -1)
            if poll.high_watermark < known:
                told = f"{poll.session}: {poll.high_watermark} after {known}"
                yield Anomaly("nonmonotonic-hw", partition.name, told)
            latest[poll.session] = max(known, poll.high_watermark)

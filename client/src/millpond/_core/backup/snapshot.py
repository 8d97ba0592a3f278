"""The format of a *snapshot*: what one run of `millpond backup` has found, and which files have the records.

Every snapshot lists all its data, so that each can be restored by itself. Records are stored in pieces, which
later snapshots reuse. A snapshot's file is a line with format, size and checksum, and then JSON. A field that
is added to the JSON must have a default.

`backup/writing.py` makes snapshots, and `backup/restoring.py` reads them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final, NamedTuple

from crc32c import crc32c

from millpond.wire.errors import CorruptBatch, UnsupportedFormat

FORMAT: Final = 1
MAGIC: Final = "millpond-backup"
HEAD_BYTES_MAX: Final = 100
NO_TERM: Final = -1
"""The `term` of a copy that no later backup may extend, because it was read from a stopped broker's
directory. Its last offsets and epochs may never have been the cluster's.
"""
SKIPS: Final = "skips"
PAUSED_GROUPS: Final = "paused_groups"
"""Keys of a snapshot's `requests` for `GroupSkip` rows and for names. A backup omits empty lists."""
ERASURES: Final = "erasures"
"""The key of a snapshot's `requests` for the last erasure of each topic that has had one, by topic id."""


class Piece(NamedTuple):
    """A part of a file of the backup. For records: whole batches that follow each other in one partition,
    from offset `start` up to `end`.
    """

    file: str
    at: int
    size: int
    crc: int
    """CRC-32C of its bytes."""
    start: int = 0
    end: int = 0
    epoch: int = -1
    """The leader epoch of its last batch."""


class Chain(NamedTuple):
    """When the copy of a partition was read, which matters if it is compacted (see `chains.py`). Times are in
    ms since 1970. The defaults stand for a copy of unknown age.
    """

    began_ms: int = 0
    """No record of the copy was read before this time."""
    compacted_to: int = 0
    """How far the log was compacted when the copy began."""
    first_end: int = 0
    """Where the copy first reached the end of its log; 0 until then."""
    read_to: int = 0
    """Where the copy last reached the end of its log."""
    read_ms: int = 0
    """No record from `read_to` on was compacted before this time."""
    retention_ms: int = 0
    """For how long the log kept tombstones at that time."""


class RecordStamp(NamedTuple):
    """Tells a record from another at the same offset (see `comparing.py`)."""

    offset: int
    timestamp: int
    crc: int
    """CRC-32C of its key and value."""


@dataclass(frozen=True, kw_only=True)
class PartitionCopy:
    """The records of one partition from `log_start` up to `end`. The first piece may begin before."""

    log_start: int = 0
    end: int = 0
    term: int = 0
    """The leader epoch of the partition when it was copied. If the epoch is later now, the log may have lost
    some of these records. `NO_TERM` if the copy was read from a stopped broker's directory.
    """
    pieces: tuple[Piece, ...] = ()
    chain: Chain = field(default_factory=Chain)
    last_record: RecordStamp | None = None
    """None if the copy has no record, was cut short, or is of an earlier version."""

    @property
    def last_epoch(self) -> int | None:
        """The leader epoch of the last batch, or None if the copy is empty."""
        return self.pieces[-1].epoch if self.pieces else None

    def from_here_on(self, offset: int) -> PartitionCopy:
        """Return the copy for a log that now starts at `offset`, without the pieces that end by then."""
        pieces = tuple(piece for piece in self.pieces if piece.end > offset)
        return replace(self, log_start=offset, pieces=pieces)

    def up_to(self, offset: int) -> PartitionCopy:
        """Return the copy without the pieces that reach past `offset`, where the log has diverged."""
        pieces = tuple(piece for piece in self.pieces if piece.end <= offset)
        return self.truncated_to(pieces, pieces[-1].end if pieces else self.log_start)

    def truncated_to(self, pieces: tuple[Piece, ...], end: int) -> PartitionCopy:
        """Return the copy with only its first pieces."""
        has_last_record = self.last_record is not None and self.last_record.offset < end
        return replace(
            self, end=end, pieces=pieces, last_record=self.last_record if has_last_record else None
        )


@dataclass(frozen=True, kw_only=True)
class TopicCopy:
    """A topic's records, and the request that recreates the topic."""

    id: str
    request: Mapping[str, Any]
    partitions: tuple[PartitionCopy, ...]


class GroupPosition(NamedTuple):
    """The next offset that a consumer group reads in one partition, and the note beside it."""

    topic: str
    partition: int
    next_offset: int
    note: str = ""


class GroupSkip(NamedTuple):
    """A record that a consumer group leaves out (rule G14)."""

    group: str
    topic: str
    partition: int
    offset: int
    timestamp: int


class QueueProgress(NamedTuple):
    """The progress of a group of workers in one partition, as brokers store it (in base64)."""

    topic: str
    partition: int
    group: str
    progress: str
    dead_offsets: tuple[int, ...] = ()
    """Messages whose dead letters the snapshot has, although `progress` may have them as unsettled."""


class LogStamp(NamedTuple):
    """A log's high watermark, and its leader's start and epoch. While both stay, the log has not changed."""

    end: int
    leadership: int


class Page(NamedTuple):
    """Describes a piece with scheduled messages: where it begins in its log, and how many it has."""

    offset: int
    messages: int


class ScheduledCopy(NamedTuple):
    """Describes the pieces of one partition of `__scheduled`."""

    partition: int
    stamp: LogStamp | None = None
    """From before the partition was read."""
    pages: tuple[Page, ...] = ()
    topics: tuple[str, ...] = ()
    """The ids of the topics whose messages the pages may have."""
    other_topics: tuple[str, ...] = ()
    """The ids of the topics whose messages were left out."""
    is_in_ranges: bool = True
    """Only stored. It is False in some snapshots of earlier releases, whose stamps no longer match."""


class Stamps(NamedTuple):
    """What lets the next run skip things that have not changed. A restore needs none of it."""

    scheduled: tuple[ScheduledCopy, ...] = ()
    """Their pages are the snapshot's `scheduled`, in that order."""
    schemas: LogStamp | None = None


class Gap(NamedTuple):
    """Describes something that a snapshot lacks. An empty `topic` means that any topic may be affected."""

    topic: str
    text: str


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """The state of a cluster as one backup found it. Topics are keyed by name, positions by group."""

    id: str
    """Snapshot ids sort in order of creation."""
    created_ms: int
    cluster: str
    is_whole: bool = True
    """False until the run that writes the snapshot has ended."""
    topics: Mapping[str, TopicCopy] = field(default_factory=dict)
    groups: Mapping[str, tuple[GroupPosition, ...]] = field(default_factory=dict)
    queues: tuple[QueueProgress, ...] = ()
    scheduled: tuple[Piece, ...] = ()
    choice: tuple[str, ...] = ()
    """The topics that were requested; empty means all."""
    requests: Mapping[str, Any] = field(default_factory=dict)
    """The rest of the metadata, as the requests that recreate it."""
    left_out: tuple[tuple[int, int], ...] = ()
    """Transactions, by producer id and epoch, whose batches in the pieces do not belong to this snapshot."""
    missing: tuple[Gap, ...] = ()
    """What could not be read. A snapshot that has any is incomplete."""
    stamps: Stamps = field(default_factory=Stamps)
    last_erasure: int = 0
    """Its files have nothing that the cluster's erasures up to this number cover (rule E6)."""

    @property
    def files(self) -> set[str]:
        """The files that hold the snapshot's pieces."""
        partitions = [partition for topic in self.topics.values() for partition in topic.partitions]
        return {piece.file for partition in partitions for piece in partition.pieces} | {
            piece.file for piece in self.scheduled
        }

    @property
    def skips(self) -> list[GroupSkip]:
        """The records that the groups leave out."""
        return [GroupSkip(*row) for row in self.requests.get(SKIPS, ())]

    @property
    def records(self) -> int:
        """The number of offsets that the snapshot covers."""
        partitions = [partition for topic in self.topics.values() for partition in topic.partitions]
        return sum(partition.end - partition.log_start for partition in partitions)


def encode(snapshot: Snapshot) -> bytes:
    """Return the content of a snapshot's file."""
    values = asdict(snapshot)
    for name in ("left_out", "missing"):
        if not values[name]:
            # An empty field is left out, so that earlier versions, which do not know it, can restore the
            # snapshot.
            del values[name]
    # What only later backups need is put where earlier versions ignore it.
    for topic in values["topics"].values():
        topic["chains"] = [partition.pop("chain") for partition in topic["partitions"]]
        topic["last_records"] = [partition.pop("last_record") for partition in topic["partitions"]]
    values["requests"] = {**values["requests"], "stamps": values.pop("stamps")}
    if last_erasure := values.pop("last_erasure"):
        values["requests"]["last_erasure"] = last_erasure
    # So is this. Without it, those versions restore the queues as they always have.
    values["queues"] = [queue[:-1] for queue in snapshot.queues]
    dead_offsets = {
        str(at): queue.dead_offsets for at, queue in enumerate(snapshot.queues) if queue.dead_offsets
    }
    if dead_offsets:
        values["requests"]["dead_offsets"] = dead_offsets
    if any("other_keys" in user for user in snapshot.requests.get("users", ())):
        # Earlier versions do not know this field, and so refuse the snapshot before they restore anything.
        values["has_other_keys"] = True
    if any("paused_keys" in queue for queue in snapshot.requests.get("queues", ())):
        values["has_paused_keys"] = True  # for the same reason
    if SKIPS in snapshot.requests or PAUSED_GROUPS in snapshot.requests:
        values["has_group_repairs"] = True  # likewise
    body = json.dumps(values, separators=(",", ":")).encode()
    return f"{MAGIC} {FORMAT} {len(body)} {crc32c(body):08x}\n".encode() + body


def decode(data: bytes) -> Snapshot:
    """Parse a snapshot's file. Raises CorruptBatch if it is damaged or half written, and UnsupportedFormat if
    a later version wrote it.
    """
    head, _, body = data.partition(b"\n")
    words = head[:HEAD_BYTES_MAX].decode(errors="replace").split()
    if len(words) < 2 or words[0] != MAGIC or not words[1].isdecimal():
        raise CorruptBatch(reason="it does not begin as a snapshot does")
    if int(words[1]) > FORMAT:
        raise UnsupportedFormat(
            what=f"the backup has format {words[1]}; this version reads {FORMAT}: use a newer millpond"
        )
    if words[2:] != [str(len(body)), f"{crc32c(body):08x}"]:
        raise CorruptBatch(reason="its checksum is wrong")
    values = json.loads(body)
    values.pop("has_other_keys", None)
    values.pop("has_paused_keys", None)
    values.pop("has_group_repairs", None)
    if unknown := values.keys() - Snapshot.__dataclass_fields__.keys():
        raise UnsupportedFormat(what=f"the backup has {min(unknown)}, which this version does not know")
    stamps = _parse_stamps(*values.get("requests", {}).pop("stamps", ((), None)))
    dead_offsets = values.get("requests", {}).pop("dead_offsets", {})
    last_erasure = values.get("requests", {}).pop("last_erasure", 0)
    queues = tuple(
        QueueProgress(*queue)._replace(dead_offsets=tuple(dead_offsets.get(str(at), ())))
        for at, queue in enumerate(values["queues"])
    )
    return Snapshot(
        **{
            **values,
            "topics": {name: _parse_topic_copy(topic) for name, topic in values["topics"].items()},
            "groups": {
                group: tuple(GroupPosition(*position) for position in positions)
                for group, positions in values["groups"].items()
            },
            "queues": queues,
            "scheduled": tuple(Piece(*piece) for piece in values["scheduled"]),
            "stamps": stamps,
            "last_erasure": last_erasure,
            "choice": tuple(values.get("choice", ())),
            "left_out": tuple(map(tuple, values.get("left_out", ()))),
            "missing": tuple(Gap(*gap) for gap in values.get("missing", ())),
        }
    )


def _parse_stamps(scheduled: Sequence[Any], schemas: Sequence[int] | None) -> Stamps:
    copies = tuple(
        ScheduledCopy(
            partition,
            LogStamp(*stamp) if stamp else None,
            tuple(Page(*page) for page in pages),
            tuple(topics),
            tuple(other_topics),
            is_in_ranges,
        )
        for partition, stamp, pages, topics, other_topics, is_in_ranges in scheduled
    )
    return Stamps(copies, LogStamp(*schemas) if schemas else None)


def _parse_topic_copy(values: Mapping[str, Any]) -> TopicCopy:
    chains = values.get("chains") or [()] * len(values["partitions"])
    last_records = values.get("last_records") or [None] * len(values["partitions"])
    partitions = tuple(
        PartitionCopy(
            **{**partition, "pieces": tuple(Piece(*piece) for piece in partition["pieces"])},
            chain=Chain(*chain),
            last_record=last_record and RecordStamp(*last_record),
        )
        for partition, chain, last_record in zip(values["partitions"], chains, last_records, strict=True)
    )
    return TopicCopy(id=values["id"], request=values["request"], partitions=partitions)

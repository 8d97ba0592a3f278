"""The state of fetching: a Cursor for each partition, and a FetcherSession for each stream to a broker.

A cursor has two positions: `fetch_offset` is how far records were fetched, and `next_offset` how far the user
has got them. `fetcher` moves the first, and `reader` the second. This module also has the messages of a fetch
stream as values, which `_transport.consumer.stream` converts. Times are seconds of the clock that the fetcher
is given.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from millpond._core.backoff import grown_timeout_s
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import TopicPartition

PING_AFTER_SECONDS: Final = 3.0
"""A ping is sent on a stream after this time without a message."""
PONG_WITHIN_SECONDS: Final = 5.0
"""A stream is given up if a ping is not answered within this time. Otherwise it would look like an idle
topic.
"""


class KnownLeader(NamedTuple):
    """The broker at which a cursor subscribes, and the partition's leader epoch at that time.

    The broker is the leader, unless the cursor `follows`.
    """

    broker: int
    leader_epoch: int


@dataclass(slots=True, eq=False)
class Cursor:
    """The position of a consumer in one partition. `next_offset <= fetch_offset`."""

    key: TopicPartition
    topic_id: bytes
    next_offset: int
    """The offset of the next record for the user. It lags while the reader hands out a batch of this
    partition; `RecordReader.position` is exact.
    """
    fetch_offset: int
    """The next offset to fetch. The records from `next_offset` to here are in the buffer."""
    floating: bool
    """Whether the cursor starts at the first record that exists, wherever the log begins. A log start past
    the cursor is then not a gap.
    """
    stop_at: int | None
    """The offset at which reading ends, if any."""
    holes: bool = True
    """Whether offsets above the log start may be missing, as after compaction."""
    generation: int = 0
    """Increases with each seek, so that batches fetched before it are dropped."""
    session: int | None = None
    """The id of the session in which the cursor is subscribed, if any."""
    handle: int = 0
    """Identifies the subscription within its session."""
    fetched_epoch: int | None = None
    """The leader epoch of the last record before `fetch_offset`, or a later epoch whose records were read;
    None if unknown. A leader uses it to detect that its log has lost records that were read.
    """
    read_epoch: int | None = None
    """The same as `fetched_epoch`, for `next_offset`."""
    loaded_to: int = 0
    """The offset after the records of the latest batch that the program has reached. The position may be
    higher, past markers, which must not count as pending records (see `assignment`).
    """
    place: KnownLeader | None = None
    """Where the cursor last subscribed. A failed cursor waits for `retry_at` only to go there again."""
    follows: bool = False
    """Whether the subscription is at a follower."""
    confirmed_in: int = -1
    """The leader epoch in which the leader has served this cursor, which proves that the leader has all
    records read so far. Only then is the cursor moved to a follower of that leader.
    """
    nearest_at: float = 0.0
    """When to try followers again, after one failed to serve the partition. 0: now."""
    attached_at: float = 0.0
    """When the cursor last subscribed."""
    retry_at: float = 0.0
    """The earliest time to subscribe again after a failure."""
    failures: int = 0
    """Consecutive failures since records last arrived."""
    corrupt: int = 0
    """Consecutive batches with a wrong checksum."""
    last_error: MillpondError | None = None
    """The error that prevents the cursor from receiving records."""
    failing_since: float = 0.0
    """The time of the first such error."""
    halted: bool = False
    """Whether an error of the partition is in the buffer. Fetching stops until the error is raised."""
    paused: bool = False
    """Whether the program has paused the partition."""
    is_held: bool = False
    """Whether the partition waits for an ancestor (see `parents`)."""
    times: range | None = None
    """The range of the timestamps decoded so far. Only kept for a topic that was deleted and created again:
    name and offset do not tell its records from those of the former topic (see `Assignment.offset_after`).
    """
    wanted_times: range | None = None
    """If set, records with other timestamps are skipped."""
    skips: Mapping[int, int] | None = None
    """The timestamps of the records that the reader's group skips, by offset (rule G14)."""
    was_reset: bool = False
    """Whether the program may have records of this partition from before its group's reset (rule G13)."""
    compacted_to: int = 0
    """How far compaction may have compared keys. The record that replaced a removed one may lie up to here,
    so a reader that stops earlier can miss keys (rule 24).
    """
    seen_compacted_to: int = 0
    """For a reader with an end: the highest `compacted_to` that came with a batch which compaction may have
    changed.
    """
    log_start: int = 0
    high_watermark: int = -1
    """The latest value from a broker; -1 if there is none yet."""
    ends: tuple[int, int] | None = None
    """The last stable offset and the high watermark, from the latest `FetchedPart.ends`."""
    is_doubtful: bool = False
    """Whether a leader has yet to confirm that the log still has the records before the position. Until then
    the cursor subscribes, even if it has reached `stop_at`.
    """
    has_diverged: bool = False
    """Whether a leader has ever said that its log lacks records that were fetched."""
    lost: range = range(0)
    """After a divergence: the offsets that were read, and that the log has then lost."""

    @property
    def fetched_all(self) -> bool:
        """Whether all records up to `stop_at` were fetched."""
        return self.stop_at is not None and self.fetch_offset >= self.stop_at and not self.is_doubtful

    @property
    def is_idle(self) -> bool:
        """Whether nothing is to be fetched now."""
        return self.halted or self.paused or self.is_held or self.fetched_all


class FetchFrom(NamedTuple):
    """A subscription to start."""

    handle: int
    topic_id: bytes
    partition: int
    offset: int
    leader_epoch: int | None = None
    follows: int | None = None
    """The epoch of the leader that this broker must be following. None: the broker must be the leader."""


class FetchAsk(NamedTuple):
    """A fetch request: additional credit, subscriptions to start and stop, and a ping (0: none)."""

    credit_bytes: int
    start: tuple[FetchFrom, ...]
    stop: tuple[int, ...]
    ping: int


@dataclass(slots=True)
class FetchedPart:
    """What one message of a broker has for one subscription."""

    handle: int
    batches: bytes
    high_watermark: int
    log_start: int
    error: MillpondError | None
    diverged_at: int | None = None
    """The leader's log lacks records that were read, from this offset on."""
    compacted_to: int = 0
    """See `Cursor.compacted_to`."""
    hidden_offsets: int = 0
    """With OffsetOutOfRange: how many of the missing offsets were markers or aborted, and so are no lost
    records.
    """
    is_trimmed: bool = False
    """With OffsetOutOfRange: whether an operator has trimmed the log up to its start."""
    ends: tuple[int, int] | None = None
    """The last stable offset and the high watermark, if batches are read as they are stored."""
    aborted: Container[int] = ()
    """The base offsets of aborted batches, if batches are read as they are stored."""
    leader_epoch: int | None = None
    """In a leader's first answer: the epoch that belongs to the offset of the subscription. With
    OffsetOutOfRange: the one that belongs to the log start.
    """


@dataclass(slots=True, eq=False)
class FetcherSession:
    """One fetch stream. Every new stream is a new session."""

    id: int
    broker: int
    heard_at: float
    """When the broker's last message arrived."""
    cursors: dict[int, Cursor] = field(default_factory=dict)
    """The active subscriptions by handle. Handles are never reused."""
    last_handle: int = 0
    starts: list[FetchFrom] = field(default_factory=list)
    """Subscriptions to start with the next request."""
    stops: list[int] = field(default_factory=list)
    """The handles of subscriptions to stop with the next request."""
    granted_bytes: int = 0
    """All credit granted so far. A broker sends only as many bytes as it has credit for (rule 38)."""
    credit_bytes_max: int = 0
    """The broker ignores unused credit above this limit. 0 until the broker has reported it."""
    received_bytes: int = 0
    buffered_bytes: int = 0
    """The received bytes that are still in the buffer."""
    closing: bool = False
    """Whether the session has no subscriptions left. It gets no new ones."""
    last_ping: int = 0
    pinged_at: float | None = None
    """The time of an unanswered ping."""
    timeouts: int = 0
    """How many streams to this broker in a row were given up before any response. A response resets it."""

    @property
    def outstanding_bytes(self) -> int:
        """The credit that the broker has left. Negative after a batch that was larger than the credit."""
        return self.granted_bytes - self.received_bytes

    @property
    def wake_at(self) -> float:
        """When to send a ping, or to give the stream up."""
        if self.pinged_at is not None:
            return self.pinged_at + grown_timeout_s(PONG_WITHIN_SECONDS, self.timeouts)
        return self.heard_at + PING_AFTER_SECONDS

    def excuse(self, until: float) -> None:
        """Restart the wait for the answer to a ping at `until`, since no answer could be read before then."""
        if self.pinged_at is not None:
            self.pinged_at = max(self.pinged_at, until)

    def stalled(self, now: float) -> bool:
        """Whether a ping was not answered in time."""
        return self.pinged_at is not None and now >= self.wake_at

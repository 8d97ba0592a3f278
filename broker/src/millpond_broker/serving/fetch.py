"""One fetch stream: sends a consumer the batches of its subscriptions, as far as its credit allows.

- Nothing polls (rule 33). A subscription is either *ready*, because there may be records below the high
  watermark, or it waits to be woken by its partition or by a read from the disk. Ready ones take turns.
- Credit counts the bytes of batches. As long as any credit is left, one more chunk is read, so a batch that
  exceeds the whole credit still passes. The excess is deducted from later credit (rule 38).
- After a large message, a stream waits for its turn among the bulk readers before it reads again (rule 80).
- Large batches go from their file straight to the connection if it can take them, and only the consumer
  verifies them. If that fails, the consumer subscribes again at the batch's offset. The first batches of a
  subscription are always read and verified here, so the broker then finds the damage (rule 15).

`Broker.fetch_stream` creates a `FetchSession` for each stream. `rpc/fetch.py` passes the requests to it, and
sends what `take` returns.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError, OffsetOutOfRange
from millpond.wire.fields import LARGE_BYTES
from millpond_broker.access.quotas import Hold
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.replication.cold_reads import ReadAhead
from millpond_broker.replication.follower_reads import log_of_follower, read_as_follower
from millpond_broker.replication.gaps import with_gaps_marked
from millpond_broker.replication.lag import hidden_offset_counter
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.serving.bulk_queue import BULK_BYTES, BulkQueue, Ticket
from millpond_broker.serving.fetch_memory import FetchMemory, Share
from millpond_broker.storage.log import Log
from millpond_broker.storage.scan import StoredBatch
from millpond_broker.storage.zero_copy import NotResident, ZeroCopyBatches

SUBSCRIPTIONS_MAX: Final = 20_000
"""The limit for one stream; it is higher than the number of partitions on a broker."""
ANSWERS_MAX: Final = 5000
"""The limit for the responses in one message. Each may contain an error with many facts, and the message must
stay within gRPC's size limit."""
MESSAGE_BATCHES: Final = 512
"""About the most batches in one message. A whole chunk of tiny ones would block the event loop for long."""
BATCH_COST_BYTES: Final = 512
"""What each batch adds to the size of a turn."""


@dataclass(frozen=True, kw_only=True)
class FetchLimits:
    """The limits of one stream, and of all together."""

    credit_bytes_max: int
    """Credit above this limit is ignored; the consumer grants it again later."""
    chunk_bytes: int
    """The size that is read from one partition per turn, and the size of a message."""
    bytes_max: int = 256 << 20
    """The limit for what all streams have read and not yet sent. See `FetchMemory`."""


class Ends(NamedTuple):
    """Where a partition ends for readers of committed records, and for the others."""

    last_stable_offset: int
    high_watermark: int


@dataclass(slots=True)
class Fetched:
    """A response for one subscription. An error ends the subscription, and so does `diverged_at`."""

    handle: int
    log_start: int = 0
    high_watermark: int = 0
    """Where the partition ends for this subscription. In its last response, this and `log_start` are 0."""
    batches: bytes = b""
    size_bytes: int = 0
    """The size of the batches, even if they are `zero_copy`."""
    error: MillpondError | None = None
    diverged_at: int | None = None
    """The offset from which the log lacks records that the consumer has read."""
    compacted_to: int = 0
    """How far compaction may have compared keys. A reader that stops before this offset may lack keys, whose
    records were removed in favour of later ones (rule 24).
    """
    hidden_offsets: int = 0
    """With OffsetOutOfRange: how many offsets between the subscription's and the log start held no
    records.
    """
    is_trimmed: bool = False
    """With OffsetOutOfRange: whether an operator has trimmed the log up to its start (rule G11)."""
    ends: Ends | None = None
    """Set only for a subscription that reads batches as they are stored. So is `aborted`."""
    aborted: tuple[int, ...] = ()
    """The base offsets of the batches that belong to aborted transactions."""
    zero_copy: ZeroCopyBatches | None = None
    """Replaces `batches` if those are sent straight from their file. See `FetchSession.room_for_files`."""
    leader_epoch: int | None = None
    """In a leader's first response: the epoch that belongs to the offset of the subscription (rule 3). With
    OffsetOutOfRange: the one that belongs to the log start.
    """


@dataclass(slots=True)
class FetchMessage:
    """One message for the consumer. `pong` is 0 if no ping was received."""

    fetched: list[Fetched]
    pong: int = 0
    credit_bytes_max: int = 0
    """With a pong: the limit of credit, so that the consumer need not grant more after each small batch."""


NOTHING: Final = FetchMessage([])


class Subscription:
    """One partition in a stream, with the next offset to send. Implements `Watcher` for its partition."""

    __slots__ = (
        "batch_bytes",
        "follows",
        "handle",
        "is_as_stored",
        "is_ready",
        "is_uncommitted",
        "next_offset",
        "partition",
        "sent_ends",
        "sent_log_start",
        "session",
    )

    def __init__(
        self,
        session: FetchSession,
        handle: int,
        partition: Partition,
        next_offset: int,
        *,
        is_uncommitted: bool = False,
        follows: int | None = None,
        is_as_stored: bool = False,
    ) -> None:
        """`follows` is for reading from a follower: the leader epoch that this replica must be following. If
        it is None, this replica must be the leader. See `FetchSession.start` for the flags.
        """
        self.follows = follows
        self.session = session
        self.handle = handle
        self.partition = partition
        self.next_offset = next_offset
        self.is_uncommitted = is_uncommitted
        self.is_as_stored = is_as_stored
        # Whether the subscription is in its session's queue for a turn.
        self.is_ready = False
        # The average size of the last batches that were sent, or at first a low guess.
        self.batch_bytes = BATCH_COST_BYTES
        # What was last sent. None before the first response, which is sent even without records.
        self.sent_log_start: int | None = None
        self.sent_ends: Ends | None = None

    def wake(self) -> None:
        self.session.ready(self)


class FetchSession:
    """The subscriptions of one stream."""

    def __init__(
        self,
        partitions: ReplicaManager,
        limits: FetchLimits,
        metrics: BrokerMetrics,
        memory: FetchMemory,
        bulk_queue: BulkQueue,
    ) -> None:
        self._bulk_queue = bulk_queue
        self._ticket: Final = Ticket(lambda: self.wake())  # noqa: PLW0108 - `wake` is set later
        self._turn_bytes = 0
        """The cost of the last message if that was bulk traffic, until the stream has had a turn for it."""
        self._message_batches = 0
        self._memory = memory
        self._share: Final = Share(lambda: self.wake(), self._give_up_memory)  # noqa: PLW0108 - set later
        # The bytes of batches in the last message. They count as memory until the next `take`, which is
        # called only once that message is written.
        self._unsent_bytes = 0
        self.abort: Callable[[MillpondError], None] = lambda _error: None
        """Ends the stream without another `take`. Whoever serves the stream sets it."""
        self.room_for_files: Callable[[], int | None] = lambda: None
        """Returns how many bytes the connection can take straight from files now, or None if it cannot do
        that. Whoever sets this must send each message in the same turn of the event loop that takes it.
        """
        self._file_room_bytes = 0
        """What `room_for_files` has last returned."""
        self._partitions = partitions
        self._limits = limits
        self._read_ahead: Final = ReadAhead(partitions.cold_reads)
        self._metrics = metrics
        self.admit: Callable[[bytes], None] | None = None
        """Raises Forbidden unless the caller may read the topic. None allows all topics."""
        self._subscriptions: dict[int, Subscription] = {}
        # Subscriptions that may have records to send, each once, in the order of their turns.
        self._ready: deque[Subscription] = deque()
        # The responses that end subscriptions. They cost no credit and are sent without waiting for a turn.
        # Bounded by SUBSCRIPTIONS_MAX, plus those that one request adds.
        self._last_responses: deque[Fetched] = deque()
        self._last_handle = 0
        # The bytes that the consumer can receive; below 0 by at most one batch.
        self._credit_bytes = 0
        # The number of the latest ping; its response also answers earlier ones.
        self._pong = 0
        self._input_ended = False
        self._error: MillpondError | None = None
        self.wake: Callable[[], None] = lambda: None
        """Called whenever `take` may have something new. Whoever serves the stream sets it."""
        self.flush: Callable[[], None] = lambda: self.wake()  # noqa: PLW0108 - `wake` is set later
        """Called instead of `wake` by a round that has records for this stream. It may call `take`."""
        self._deliver = partitions.rounds.deliver.add
        self.hold: Final = Hold(lambda: self.wake())  # noqa: PLW0108 - `wake` is set later
        """Pauses the reading of batches while the consumer is over its quota."""
        self._has_room = asyncio.Event()

    # --- requests -------------------------------------------------------------------------------------

    def grant(self, credit_bytes: int) -> None:
        """Add to the credit of the consumer."""
        self._credit_bytes = min(self._credit_bytes + credit_bytes, self._limits.credit_bytes_max)
        self.wake()

    def start(
        self,
        handle: int,
        topic_id: bytes,
        number: int,
        offset: int,
        leader_epoch: int | None = None,
        *,
        is_uncommitted: bool = False,
        follows: int | None = None,
        is_as_stored: bool = False,
        before_log_start: bool = False,
    ) -> None:
        """Subscribe to a partition from the given offset on. An invalid request ends only this subscription.

        - `leader_epoch`: the epoch of the latest record that the consumer has read, if that is known.
        - `is_uncommitted`: the consumer also wants records of open and aborted transactions (rule 21).
        - `follows`: see `Subscription`.
        - `is_as_stored`: the consumer gets aborted batches whole, and skips them itself.
        - `before_log_start`: the consumer also wants to hear of a divergence among deleted records (rule 3).

        Raises InvalidRequest if the handle is not greater than all previous ones, since two subscriptions
        could then share a handle.
        """
        if handle <= self._last_handle:
            raise InvalidRequest(reason=f"handle {handle} is not greater than {self._last_handle}")
        self._last_handle = handle
        try:
            if offset < 0:
                raise InvalidRequest(reason=f"subscription {handle} has the invalid offset {offset}")
            if len(self._subscriptions) >= SUBSCRIPTIONS_MAX:
                raise InvalidRequest(reason=f"more than {SUBSCRIPTIONS_MAX} subscriptions in one stream")
            if self.admit is not None:
                self.admit(topic_id)
            partition = self._partitions.find(topic_id, number)
            diverged_at = None
            if leader_epoch is not None:
                # Such a divergence is reported only after an election in doubt. Older clients stored the log
                # start with an earlier epoch, which would otherwise look like one.
                before_log_start &= self._partitions.predates_doubt(partition, leader_epoch)
                diverged_at = partition.diverged_at(offset, leader_epoch, before_log_start=before_log_start)
        except MillpondError as error:
            self._end_subscription(handle, error)
            return
        if diverged_at is not None:
            self._end_subscription(handle, None, diverged_at)
            return
        subscription = Subscription(
            self,
            handle,
            partition,
            offset,
            is_uncommitted=is_uncommitted,
            follows=follows,
            is_as_stored=is_as_stored,
        )
        self._subscriptions[handle] = subscription
        self.ready(subscription)

    def ping(self, number: int) -> None:
        """Answer with this number at once, regardless of credit: the client checks whether the broker is
        alive.

        A client pings while it waits for records. In a retired cluster none will come, so the subscriptions
        that have had all records end (rule M1). Readers that stop at the end, such as backups, never wait.
        """
        if self._partitions.is_retired:
            for each in [*self._subscriptions.values()]:
                role = each.partition.options.read_only
                has_all = (
                    each.sent_log_start is not None and each.next_offset >= each.partition.high_watermark
                )
                if role is not None and has_all:
                    self._end_subscription(each.handle, role.refusal())
        self._pong = number
        self.wake()

    def stop(self, handle: int) -> None:
        """End a subscription. One that has already ended is ignored."""
        subscription = self._subscriptions.pop(handle, None)
        if subscription is not None:
            subscription.partition.unwatch(subscription)
            self._read_ahead.forget(subscription)

    def ready(self, subscription: Subscription) -> None:
        """Schedule a turn for the subscription, which may have records to send."""
        if not subscription.is_ready:
            subscription.is_ready = True
            self._ready.append(subscription)
            if self._read_ahead.chunks:
                self._count_memory()
            self._deliver(self.flush)

    def has_room(self) -> bool:
        """Whether the next request may be read."""
        return len(self._last_responses) < SUBSCRIPTIONS_MAX

    async def room(self) -> None:
        """Wait until the next request may be read. Reading stops while the client does not take responses."""
        while not self.has_room():
            self._has_room.clear()
            await self._has_room.wait()

    def end_of_input(self) -> None:
        """The consumer has half-closed the stream: end it."""
        self._input_ended = True
        self.wake()

    def fail(self, error: MillpondError) -> None:
        """End the stream with this error, which `take` raises."""
        self._error = error
        self.wake()

    def _end_subscription(
        self, handle: int, error: MillpondError | None, diverged_at: int | None = None
    ) -> None:
        self._end_with(Fetched(handle, error=error, diverged_at=diverged_at))

    def _end_out_of_range(self, subscription: Subscription, error: OffsetOutOfRange) -> None:
        """End a subscription with all that its consumer needs in order to continue at the log start."""
        partition = subscription.partition
        count_hidden_offsets = hidden_offset_counter(partition)
        hidden = count_hidden_offsets(error.offset, error.log_start)
        last = Fetched(subscription.handle, error=error, hidden_offsets=hidden)
        last.leader_epoch = partition.epoch_at_log_start()
        last.is_trimmed = error.log_start <= self._partitions.trimmed_to(partition)
        self._end_with(last)

    def _end_with(self, last: Fetched) -> None:
        self.stop(last.handle)
        self._last_responses.append(last)
        self.wake()

    # --- answers --------------------------------------------------------------------------------------

    def take(self) -> FetchMessage | None:
        """Return the next message, which has at most about one chunk of bytes.

        Returns NOTHING if there is nothing to send yet, and None once the consumer has half-closed the
        stream. Raises the error that ended the stream.
        """
        if self._error is not None:
            raise self._error
        if self._input_ended:
            return None
        if self._share.size_bytes or self._read_ahead.chunks:
            self._unsent_bytes = 0
            self._count_memory()
        fetched: list[Fetched] = []
        if self._ready or self._last_responses:
            fetched = self._collect_responses()
        if not fetched and not self._pong:
            return NOTHING
        pong = self._pong
        self._pong = 0
        return FetchMessage(fetched, pong, self._limits.credit_bytes_max if pong else 0)

    def _count_memory(self) -> None:
        """Tell `FetchMemory` how much this stream holds."""
        self._memory.hold(self._share, self._unsent_bytes + self._read_ahead.size_bytes)

    def _give_up_memory(self) -> None:
        """Free this stream's share, which `FetchMemory` takes back (rule 38). A message that is still being
        written can be freed only by ending the stream.
        """
        if self._unsent_bytes:
            self.close()
            self.abort(
                BrokerNotReady(reason="this reader took nothing while limits.fetch_bytes_max was reached")
            )
        # A read that still waits for the disk is kept: a slow disk is not the reader's fault.
        if self._read_ahead.has_batches:
            self._read_ahead.start_over()
        self._count_memory()

    def _room_bytes(self) -> int:
        """Return how many bytes may be read for the next message. If memory is short, that is 0, and the
        stream waits in the line of `FetchMemory`.
        """
        if self.hold.is_on():
            return 0
        if self._credit_bytes <= 0 or not self._ready:
            return 0
        if self._turn_bytes and not self._bulk_queue.take_turn(self._ticket, self._turn_bytes):
            return 0
        self._turn_bytes = 0
        room_bytes = self._memory.room(self._share, self._limits.chunk_bytes)
        if not room_bytes and self._share.size_bytes:
            # A stream in the line gives up its memory, or those in the line could wait for each other.
            self._read_ahead.start_over()
        return room_bytes

    def _collect_responses(self) -> list[Fetched]:
        """Give the ready subscriptions their turns, and add the responses that end subscriptions."""
        answers: list[Fetched] = []
        room_bytes = self._room_bytes()
        self._message_batches = 0
        for _ in range(len(self._ready)):  # at most one turn per subscription and message
            if room_bytes <= 0 or self._credit_bytes <= 0:
                break
            if len(answers) >= ANSWERS_MAX or self._message_batches >= MESSAGE_BATCHES:
                break
            subscription = self._ready.popleft()
            subscription.is_ready = False
            if self._subscriptions.get(subscription.handle) is not subscription:
                continue  # unsubscribed while it was waiting for its turn
            answer = self._read_subscription(subscription, min(room_bytes, self._credit_bytes))
            if answer is not None:
                answers.append(answer)
                size_bytes = answer.size_bytes
                room_bytes -= size_bytes
                self._credit_bytes -= size_bytes
                self._unsent_bytes += size_bytes
                if answer.zero_copy is not None and self._unsent_bytes >= self._file_room_bytes:
                    break  # the connection is full, and further bytes from files would have to be copied
        cost_bytes = self._unsent_bytes + BATCH_COST_BYTES * self._message_batches
        if cost_bytes >= BULK_BYTES:
            self._turn_bytes = cost_bytes
        self._count_memory()
        while self._last_responses and len(answers) < ANSWERS_MAX:
            answers.append(self._last_responses.popleft())
            self._has_room.set()
        return answers

    def _read_subscription(self, subscription: Subscription, bytes_max: int) -> Fetched | None:
        """Read the next batches for one subscription; None if there is nothing to send."""
        partition = subscription.partition
        offset = subscription.next_offset
        try:
            partition.check_restored()
            if subscription.follows is None:
                log, _ = partition.leading()
            else:
                log = log_of_follower(partition, subscription.follows)
            end = partition.high_watermark if subscription.is_uncommitted else partition.stable_end
            fetched = Fetched(subscription.handle, log.log_start, end)
            count = self._read(subscription, log, bytes_max, fetched)
        except OffsetOutOfRange as error:
            self._end_out_of_range(subscription, error)
            return None
        except MillpondError as error:
            self._end_subscription(subscription.handle, error)
            return None
        if count is None:
            return None

        if count and subscription.next_offset < end:
            subscription.is_ready = True
            self._ready.append(subscription)  # `take` is called again after each message
        else:
            partition.watch(subscription)
        if subscription.is_as_stored:
            fetched.ends = Ends(partition.stable_end, partition.high_watermark)
        if subscription.sent_log_start is None and subscription.follows is None:
            fetched.leader_epoch = partition.epoch_for(offset)  # a leader's first response (rule 3)
        if count:
            subscription.batch_bytes = fetched.size_bytes // count
            self._message_batches += count
            self._metrics.fetched(partition.name.topic, count, fetched.size_bytes)
            if log.options.compaction is not None:
                fetched.compacted_to = min(_compacted_to(partition, log), end)
        elif fetched.log_start == subscription.sent_log_start and fetched.ends == subscription.sent_ends:
            return None  # a response without batches is sent at first, and then only if these have moved
        subscription.sent_log_start = fetched.log_start
        subscription.sent_ends = fetched.ends
        return fetched

    def _read(self, subscription: Subscription, log: Log, bytes_max: int, into: Fetched) -> int | None:
        """Put a subscription's next batches into its response, and advance its offset. Return their number,
        or None while they are being read from the disk.

        Raises the errors of reading, such as OffsetOutOfRange and NotLeader.
        """
        partition = subscription.partition
        offset = subscription.next_offset
        end = into.high_watermark

        # The latest batches are in memory and have no gaps, so they need no parsing unless some are aborted.
        batches: Sequence[bytes | memoryview] = ()
        next_offset = offset
        if not log.producers.transactions.aborted and not self._read_ahead.chunks:
            batches, next_offset = partition.latest.read_bytes(log, offset, bytes_max, end, with_frames=False)
        if not batches:
            stored = self._read_log(subscription, log, range(offset, end), bytes_max)
            if isinstance(stored, ZeroCopyBatches):
                into.zero_copy = stored
                into.size_bytes = stored.size_bytes
                subscription.next_offset = stored.next_offset
                return len(stored.batches)
            if not stored:
                return None if stored is None else 0
            stored = with_gaps_marked(partition, offset, stored)
            next_offset = stored[-1].batch.header.next_offset
            if subscription.is_uncommitted or subscription.is_as_stored:
                batches = [item.batch.data for item in stored]
            else:
                batches = partition.without_aborted(stored)
            if subscription.is_as_stored and not subscription.is_uncommitted:
                into.aborted = partition.aborted_among(stored)
        into.batches = b"".join(batches)
        into.size_bytes = len(into.batches)
        subscription.next_offset = next_offset
        return len(batches)

    def _read_log(
        self, subscription: Subscription, log: Log, offsets: range, bytes_max: int
    ) -> list[StoredBatch] | ZeroCopyBatches | None:
        """Return the first batches at these offsets, or None while they are being read from the disk."""
        partition = subscription.partition

        # The first choice is to leave large batches in their file.
        is_cold = False
        is_large = subscription.batch_bytes >= LARGE_BYTES and partition.erasing is None
        if offsets and is_large and not self._read_ahead.has(subscription):
            room_bytes = self.room_for_files()
            if room_bytes is not None:
                self._file_room_bytes = room_bytes
                try:
                    zero_copy = log.find_zero_copy(offsets, min(bytes_max, room_bytes - self._unsent_bytes))
                    if zero_copy is not None:
                        return zero_copy
                except NotResident:
                    is_cold = True

        # Batches that are not in memory are read by a thread, so that the loop does not wait (rule 70).
        if offsets and not partition.is_recent(offsets.start):
            stored = self._read_ahead.take(
                subscription, log, offsets, bytes_max, MESSAGE_BATCHES, is_cold=is_cold
            )
            if stored is None or stored:
                return stored and partition.without_erased(stored)
        else:
            self._read_ahead.forget(subscription)

        # All others are read here.
        bytes_max = min(bytes_max, MESSAGE_BATCHES * subscription.batch_bytes)
        if subscription.follows is None:
            return partition.read(offsets.start, bytes_max, offsets.stop)
        return read_as_follower(partition, log, offsets, bytes_max) if offsets else []

    def close(self) -> None:
        """Release all subscriptions after the stream has ended."""
        self._read_ahead.close()
        for subscription in self._subscriptions.values():
            subscription.partition.unwatch(subscription)
        self._subscriptions.clear()
        self._ready.clear()
        self._unsent_bytes = 0
        self._memory.leave(self._share)
        self._bulk_queue.leave(self._ticket)


def _compacted_to(partition: Partition, log: Log) -> int:
    """Return how far compaction may have compared keys in a compacted partition (rule 24)."""
    if partition.damage.repaired_at is not None and partition.leader is not None:
        # The source replica of the repair may have been ahead of this log.
        return max(log.compacted_to, partition.leader.epoch_start)
    return log.compacted_to

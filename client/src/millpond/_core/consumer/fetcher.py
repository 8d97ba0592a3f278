"""Fetches records: it decides what to request from which broker, and puts the answers into a buffer.

Every partition has a cursor, and every broker that is read from has a session, which is one stream. `plan`
subscribes cursors at their brokers, `take_request` returns the next message, `received` and `lost` handle
events, and `pop` returns the next item for the user. The invariants:

- A cursor subscribes at `fetch_offset`. Apart from seeks and a floating start, that advances only as batches
  and gaps enter the buffer. So no record is duplicated or skipped, whatever fails and however often the
  leader changes.
- Credit limits the buffer to its size, plus one batch per stream if a batch is larger than its share (rule
  38). Each broker gets an equal share. Credit for records that were handed out is granted again in steps of
  half a share, so that one message is enough for many batches.

`_transport.consumer.stream` runs the fetcher, and `reader` takes its items. `millpond.consumer` and
`millpond.group_consumer` add and move its cursors. Gateways use the subclass in
`_core.gateways.partition_fetcher`.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal

from crc32c import crc32c

from millpond._core.backoff import Backoff
from millpond._core.cluster_view import BATCH_BYTES_MAX_DEFAULT, ClusterView
from millpond._core.consumer.cursor import (
    PING_AFTER_SECONDS,
    Cursor,
    FetchAsk,
    FetchedPart,
    FetcherSession,
    FetchFrom,
    KnownLeader,
)
from millpond._core.consumer.fetch_buffer import (
    FetchBuffer,
    Fetched,
    FetchedBatch,
    FetchedDivergence,
    FetchedError,
    FetchedGap,
)
from millpond._core.consumer.nearest import AGAIN_SECONDS, nearest
from millpond._core.consumer.whole import lacks_records, may_hide_transaction
from millpond.wire.errors import (
    BrokerNotReady,
    ClusterUnavailable,
    CorruptBatch,
    MillpondError,
    NotLeader,
    OffsetOutOfRange,
    Unauthenticated,
    UnsupportedFormat,
)
from millpond.wire.records.batch import Batch
from millpond.wire.records.compacted import is_lost
from millpond.wire.records.header import (
    CRC_START,
    HEADER_BYTES,
    LENGTH_END,
    BatchHeader,
    check_header,
    parse_header,
)
from millpond.wire.records.record import TopicPartition

OnGap = Literal["warn", "raise"] | None
"""Whether deleted records are skipped or raise an error. None skips only what an operator has deleted."""

RETRY: Final = Backoff(first_s=0.05, factor=2.0, max_s=1.0)
CORRUPT_ATTEMPTS: Final = 3
"""How often a batch with a wrong checksum is fetched before the error is raised. The network may have damaged
it.
"""
STREAM_CREDIT_BYTES_MAX: Final = 16 << 20
"""The limit of credit per stream. By default, brokers ignore credit beyond it."""
SETTLED_SECONDS: Final = 1.0
"""The time after which a subscription that was not refused counts as successful."""
GRANT_BYTES_MIN: Final = 1000
"""The smallest grant to a stream that still has credit for a whole batch. A reader that keeps up would
otherwise answer each small batch with a message. No broker has a lower limit of credit than this.
"""
GRANTS_PER_LIMIT: Final = 64
"""If a broker has reported its limit of credit, the smallest grant is that limit divided by this number."""


class Fetcher:
    """The cursors, sessions and buffer of one consumer. `jitter` returns random fractions for the backoff."""

    def __init__(
        self,
        *,
        buffer_bytes: int,
        on_gap: OnGap,
        jitter: Callable[[], float],
        rack: str = "",
        is_stop_exact: bool = False,
    ) -> None:
        """`rack`: prefer replicas in this rack. Empty: read only from leaders. `is_stop_exact`: the user
        has chosen where to stop, so compaction does not move `stop_at`.
        """
        self._is_stop_exact = is_stop_exact
        assert buffer_bytes > 0, "the buffer has room"
        self._rack = rack
        self.cursors: dict[TopicPartition, Cursor] = {}
        self._timeouts: dict[int, int] = {}
        """For each broker, `FetcherSession.timeouts` of its next session."""
        self.sessions: dict[int, FetcherSession] = {}
        self.buffer = FetchBuffer()
        self._buffer_bytes = buffer_bytes
        self._on_gap = on_gap
        self.group: str | None = None
        """The reader's group, for the remedy in an error."""
        self.replan = False
        """Whether an answer has changed a cursor so that `plan` must run again. The transport resets it."""
        self.moves = 0
        """How often a cursor was added, removed or moved."""
        self.ends_moved = 0
        """How often compaction has moved a `stop_at`."""
        self.trimmed: dict[TopicPartition, int] = {}
        """The new log start of each partition in which it has advanced. A table's reader takes the entries
        out.
        """
        self._jitter = jitter
        self._last_session = 0
        self.may_be_failing = False
        """False if no cursor has failures, so that nobody needs to search the cursors for them."""
        self._share_bytes = 0
        """The most credit of one stream. `plan` divides the buffer among all brokers from the start, because
        credit that was granted to a stream cannot be taken back.
        """

    # --- partitions ------------------------------------------------------------------------------------

    def add(
        self,
        key: TopicPartition,
        topic_id: bytes,
        offset: int,
        *,
        floating: bool = False,
        stop_at: int | None = None,
        holes: bool = True,
        leader_epoch: int | None = None,
    ) -> Cursor:
        """Start to read a partition at `offset`. `leader_epoch`: that of the record before it, if known."""
        assert key not in self.cursors, "there is one cursor per partition"
        cursor = Cursor(key, topic_id, offset, offset, floating, stop_at, holes)
        cursor.fetched_epoch = cursor.read_epoch = leader_epoch
        self.cursors[key] = cursor
        self.moves += 1
        return cursor

    def remove(self, key: TopicPartition) -> None:
        """Stop reading a partition. Its records in the buffer are dropped."""
        cursor = self.cursors.pop(key)
        self.moves += 1
        self.trimmed.pop(key, None)
        self._detach(cursor)
        cursor.generation += 1

    def seek(
        self, key: TopicPartition, offset: int, *, floating: bool = False, leader_epoch: int | None = None
    ) -> None:
        """Continue at `offset`. Records fetched before are dropped. `leader_epoch`: as for `add`."""
        cursor = self.cursors[key]
        self._detach(cursor)
        cursor.generation += 1
        self.moves += 1
        # After a seek backwards the known epoch still counts, since its records were read. After a seek
        # forwards it is unknown.
        if leader_epoch is not None or offset > cursor.fetch_offset:
            cursor.fetched_epoch = leader_epoch
        cursor.read_epoch = cursor.fetched_epoch
        cursor.next_offset = cursor.fetch_offset = offset
        cursor.floating = floating
        cursor.halted = False
        cursor.failures = cursor.corrupt = 0
        cursor.retry_at = 0.0
        cursor.last_error = None

    def rewind(self, key: TopicPartition, offset: int, *, floating: bool) -> None:
        """Go back to an offset whose record was handed out.

        The dropped items may include a divergence that the user has not seen. So the cursor also goes back to
        the epoch that the user has read, by which the leader detects that divergence again.
        """
        cursor = self.cursors[key]
        cursor.fetched_epoch = cursor.read_epoch
        self.seek(key, offset, floating=floating, leader_epoch=cursor.read_epoch)

    def pause(self, key: TopicPartition, offset: int) -> None:
        """Stop fetching a partition until `paused` is cleared, and then continue at `offset`. Its buffered
        records are dropped, since they would take the buffer space of other partitions.
        """
        cursor = self.cursors[key]
        self.rewind(key, offset, floating=cursor.floating)
        cursor.paused = True

    def stop_later(self, ends: Mapping[TopicPartition, int]) -> None:
        """Raise the cursors' `stop_at` to these offsets. All records before the old limits were
        handed out.
        """
        for key, cursor in self.cursors.items():
            if cursor.stop_at is not None and ends.get(key, 0) > cursor.stop_at:
                # The last batch may have reached past the old limit. Its later records were dropped, and are
                # fetched again.
                cursor.fetch_offset = min(cursor.fetch_offset, max(cursor.stop_at, cursor.next_offset))
                cursor.stop_at = ends[key]
                self.moves += 1

    def fail(self, error: MillpondError) -> None:
        """Add an error that does not belong to a partition to the buffer."""
        self.buffer.push(FetchedError(None, 0, error))

    def clear(self) -> None:
        """Release the buffer, since a closed consumer may stay in memory for long."""
        self.buffer = FetchBuffer()

    @property
    def finished(self) -> bool:
        """Whether all records up to the end of reading were taken from the buffer."""
        return not self.buffer and all(cursor.fetched_all for cursor in self.cursors.values())

    # --- subscriptions ----------------------------------------------------------------------------------

    def plan(self, view: ClusterView, now: float) -> list[FetcherSession]:
        """Subscribe each cursor at its leader. Returns new sessions, which the caller must open."""
        opened: list[FetcherSession] = []
        brokers = max(1, len(view.brokers))
        self._share_bytes = min(self._buffer_bytes // brokers, STREAM_CREDIT_BYTES_MAX) or 1
        live = {session.broker: session for session in self.sessions.values() if not session.closing}
        for cursor in self.cursors.values():
            if cursor.is_idle:
                self._detach(cursor)
                continue
            leader = view.leader(*cursor.key)
            if leader is None:
                # There is no new leader yet, so keep the stream to the former one.
                if cursor.session is None and now >= cursor.retry_at:
                    self._record_failure(
                        cursor, NotLeader(topic=cursor.key.topic, partition=cursor.key.partition), now
                    )
                continue
            epoch = view.topics[cursor.key.topic].partitions[cursor.key.partition].leader_epoch
            place = KnownLeader(self._choose_replica(view, cursor, leader.id, epoch, now), epoch)
            if cursor.session is not None:
                if self.sessions[cursor.session].broker == place.broker:
                    continue
                self._detach(cursor)
            # The pause after a failure is skipped if the broker or the leader epoch has changed.
            elif now < cursor.retry_at and place == cursor.place:
                continue
            session = live.get(place.broker)
            if session is None:
                session = live[place.broker] = self._new_session(place.broker, now)
                opened.append(session)
            self._attach(cursor, session, place, now, follows=place.broker != leader.id)
        for session in self.sessions.values():
            session.closing = session.closing or not session.cursors
        return opened

    def _choose_replica(self, view: ClusterView, cursor: Cursor, leader: int, epoch: int, now: float) -> int:
        """Return the broker to read from: with a rack, the nearest replica, and otherwise the leader.

        The leader also serves until it has confirmed in this epoch that it has the records read so far, and
        for a while after a follower has failed.
        """
        if not self._rack:
            return leader
        if cursor.confirmed_in != epoch or now < cursor.nearest_at:
            return leader
        cursor.nearest_at = 0.0
        replica = nearest(view, cursor.key, self._rack)
        return leader if replica is None else replica

    def retry_at(self) -> float | None:
        """The next time at which `plan` has something to do without any other event, or None."""
        times = []
        for cursor in self.cursors.values():
            if cursor.is_idle:
                continue
            if cursor.session is None:
                times.append(cursor.retry_at)
            elif cursor.nearest_at:
                times.append(cursor.nearest_at)
        return min(times, default=None)

    def overdue(self, now: float, timeout_s: float) -> MillpondError | None:
        """Return an error that has kept a partition from receiving records for `timeout_s` seconds, or None.

        The error is returned once. Then the time starts again for all partitions that were overdue, so that a
        cluster that is down causes one error and not one for each partition.
        """
        error = self.lasting_error(now, timeout_s)
        if error is not None:
            for cursor in self.cursors.values():
                if cursor.last_error is not None and now - cursor.failing_since >= timeout_s:
                    cursor.failing_since = now
        return error

    def lasting_error(self, now: float, since_s: float) -> MillpondError | None:
        """Return an error that has blocked a partition for at least `since_s` seconds, or None. Unlike
        `overdue`, this does not restart the time.
        """
        for cursor in self.cursors.values():
            if cursor.last_error is None or cursor.is_idle:
                continue
            if now - cursor.failing_since >= since_s:
                return cursor.last_error
        return None

    def _new_session(self, broker: int, now: float) -> FetcherSession:
        self._last_session += 1
        # Set in the past, so that the first message has a ping.
        session = FetcherSession(self._last_session, broker, heard_at=now - PING_AFTER_SECONDS)
        session.timeouts = self._timeouts.pop(broker, 0)
        self.sessions[session.id] = session
        return session

    def _attach(
        self, cursor: Cursor, session: FetcherSession, place: KnownLeader, now: float, *, follows: bool
    ) -> None:
        """Subscribe a cursor in a session, with the next request. `follows`: the broker is a follower."""
        session.last_handle += 1
        cursor.follows = follows
        cursor.session = session.id
        cursor.handle = session.last_handle
        cursor.place = place
        cursor.attached_at = now
        session.cursors[cursor.handle] = cursor
        start = FetchFrom(
            cursor.handle,
            cursor.topic_id,
            cursor.key.partition,
            cursor.fetch_offset,
            None if follows else cursor.fetched_epoch,
            place.leader_epoch if follows else None,
        )
        session.starts.append(start)

    def _detach(self, cursor: Cursor) -> None:
        """End the subscription of a cursor, if there is one."""
        if cursor.session is None:
            return
        session = self.sessions[cursor.session]
        del session.cursors[cursor.handle]
        # A subscription that the broker has not heard of yet is withdrawn, and needs no stop.
        unsent = [start for start in session.starts if start.handle != cursor.handle]
        if len(unsent) == len(session.starts):
            session.stops.append(cursor.handle)
        session.starts = unsent
        cursor.session = None

    def _record_failure(self, cursor: Cursor, error: MillpondError, now: float) -> None:
        if cursor.last_error is None:
            cursor.failing_since = now
        cursor.last_error = error
        self._back_off(cursor, now)

    def _back_off(self, cursor: Cursor, now: float) -> None:
        self.may_be_failing = True
        cursor.failures += 1
        cursor.retry_at = now + RETRY.delay_s(cursor.failures, self._jitter())

    def _clear_settled_failures(self, session: FetcherSession, now: float) -> None:
        """An idle partition sends no records to prove that it works again, so time does."""
        for cursor in session.cursors.values():
            if now - cursor.attached_at >= SETTLED_SECONDS:
                cursor.failures = 0
                cursor.last_error = None
        self.may_be_failing = any(cursor.failures for cursor in self.cursors.values())

    # --- requests ---------------------------------------------------------------------------------------

    def take_request(self, session: FetcherSession, now: float) -> FetchAsk | None:
        """The next message of a session, or None."""
        credit = self._credit_due(session)
        session.granted_bytes += credit
        ping = 0
        if session.pinged_at is None and now >= session.wake_at:
            session.last_ping += 1
            session.pinged_at = now
            ping = session.last_ping
        if not (credit or session.starts or session.stops or ping):
            return None
        ask = FetchAsk(credit, tuple(session.starts), tuple(session.stops), ping)
        session.starts.clear()
        session.stops.clear()
        return ask

    def has_request(self, session: FetcherSession) -> bool:
        """Whether `take_request` has a message other than a ping."""
        return bool(session.starts or session.stops or self._credit_due(session))

    def _credit_due(self, session: FetcherSession) -> int:
        """Return the credit to grant to a session now; 0 if none is worth a message.

        The session's outstanding credit is filled up to its share, as far as the buffer has room that is not
        promised to any session.
        """
        if session.closing:
            return 0
        share = self._share_bytes
        outstanding = session.outstanding_bytes
        is_supplied = outstanding >= BATCH_BYTES_MAX_DEFAULT
        grant_bytes_min = max(GRANT_BYTES_MIN, session.credit_bytes_max // GRANTS_PER_LIMIT)
        if is_supplied and share - outstanding < grant_bytes_min:
            return 0
        promised = sum(max(0, other.outstanding_bytes) for other in self.sessions.values())
        room = self._buffer_bytes - self.buffer.bytes - promised
        credit = min(share - max(0, outstanding), room)
        is_starved = outstanding <= 0 and not session.buffered_bytes
        if credit <= 0 and is_starved:
            credit = 1  # other sessions use all the room; this still lets one batch at a time through
        # Grant at least half of a share at once, unless the session has nothing in the buffer. In that case
        # its next batch may be larger than the outstanding credit, and only a new grant can get it.
        is_little = credit < (share + 1) // 2
        if credit <= 0 or (is_little and session.buffered_bytes):
            return 0
        if is_supplied and credit < grant_bytes_min:
            return 0
        # After a batch that was larger than the credit, also cover that excess.
        return credit - min(0, outstanding)

    # --- answers ----------------------------------------------------------------------------------------

    def received(self, session: FetcherSession, parts: Iterable[FetchedPart], now: float) -> None:
        """Handle one message of a leader."""
        session.heard_at = now
        session.pinged_at = None
        session.timeouts = 0
        for part in parts:
            session.received_bytes += len(part.batches)
            cursor = session.cursors.get(part.handle)
            if cursor is None:
                continue  # the subscription was ended meanwhile
            if part.diverged_at is not None:
                self._on_divergence(session, cursor, part.diverged_at)
                continue
            if part.error is None:
                self._update_log_bounds(cursor, part)
            if cursor.stop_at is not None and cursor.fetched_all:
                self._detach(cursor)  # it was `is_doubtful`, and subscribed only to confirm its position
                continue
            if part.batches:
                self._buffer_batches(session, cursor, part, now)
            if part.error is not None:
                # The batches may have ended the subscription already, at `stop_at` or with an error.
                is_subscribed = cursor.session == session.id and cursor.handle == part.handle
                if is_subscribed:
                    self._on_subscription_ended(session, cursor, part.error, part, now)
        if self.may_be_failing:
            self._clear_settled_failures(session, now)

    def _update_log_bounds(self, cursor: Cursor, part: FetchedPart) -> None:
        """Note where the log begins and ends.

        A follower may know less than the broker before it did, so its values can only raise the ends. An
        answer of the leader also confirms the cursor's position.
        """
        if part.compacted_to:
            cursor.compacted_to = max(cursor.compacted_to, part.compacted_to)
        if cursor.follows:
            cursor.high_watermark = max(cursor.high_watermark, part.high_watermark)
            cursor.ends = _later_ends(cursor.ends, part.ends)
            return
        if part.log_start > cursor.log_start:
            self.trimmed[cursor.key] = part.log_start
        cursor.high_watermark = part.high_watermark
        cursor.log_start = part.log_start
        cursor.ends = part.ends
        if cursor.fetched_epoch is None:
            cursor.fetched_epoch = cursor.read_epoch = part.leader_epoch
        cursor.is_doubtful = False
        if self._rack and cursor.place is not None and cursor.confirmed_in != cursor.place.leader_epoch:
            cursor.confirmed_in = cursor.place.leader_epoch
            self.replan = True

    def _fall_back_to_leader(self, cursor: Cursor, now: float) -> None:
        """Read a partition from its leader for a while, because a follower has failed to serve it."""
        cursor.follows = False
        cursor.retry_at = now
        cursor.nearest_at = now + AGAIN_SECONDS
        self.replan = True

    def lost(self, session: FetcherSession, error: MillpondError | None, now: float) -> None:
        """Handle the end of a stream. `plan` subscribes its partitions again."""
        del self.sessions[session.id]
        if session.stalled(now) and session.last_ping == 1:
            self._timeouts[session.broker] = session.timeouts + 1
        if error is None:
            error = BrokerNotReady(reason=f"broker {session.broker} ended the stream")
        for cursor in session.cursors.values():
            cursor.session = None
            if cursor.follows:
                self._fall_back_to_leader(cursor, now)
                continue
            cursor_error = error
            if isinstance(error, ClusterUnavailable):
                # Only the leader is unreachable, so name the partition.
                leader_of = f"{cursor.key.topic}-{cursor.key.partition}"
                cursor_error = ClusterUnavailable(tried=error.tried, leader_of=leader_of)
            if isinstance(error, Unauthenticated):
                self._halt(cursor, error)
            else:
                self._record_failure(cursor, cursor_error, now)
        session.cursors.clear()

    def _buffer_batches(self, session: FetcherSession, cursor: Cursor, part: FetchedPart, now: float) -> None:
        """Verify the batches of a part and add them to the buffer, each after any gap before it."""
        data = memoryview(part.batches)
        at = 0
        while at < len(data):
            try:
                batch, unreadable = _batch_at(data, at)
                header = batch.header
                next_offset = header.next_offset
                skips_offsets = header.base_offset > cursor.fetch_offset
                if skips_offsets or next_offset > part.high_watermark:
                    _check_batch_offsets(cursor, header, part)
            except CorruptBatch as error:
                self._on_corrupt_batch(cursor, error, now)
                return
            size_bytes = len(batch.data)
            at += size_bytes
            if next_offset <= cursor.fetch_offset:
                continue
            if skips_offsets and not self._check_for_gap(cursor, header, part.log_start):
                return
            is_given_up = not header.record_count and is_lost(header)
            if is_given_up and not self._skip_lost_records(cursor, header, part):
                return
            if part.compacted_to:
                self._move_end_past_compaction(cursor, header, part)
            item = FetchedBatch(
                cursor, cursor.generation, session.id, batch, cursor.fetch_offset, cursor.stop_at
            )
            item.unreadable = unreadable
            item.is_aborted = header.base_offset in part.aborted
            self.buffer.push(item)
            session.buffered_bytes += size_bytes
            cursor.fetch_offset = next_offset
            cursor.fetched_epoch = item.leader_epoch
            cursor.floating = False
            cursor.corrupt = cursor.failures = 0
            cursor.last_error = None
            if cursor.stop_at is not None and cursor.fetched_all:
                self._detach(cursor)
                return

    def _move_end_past_compaction(self, cursor: Cursor, header: BatchHeader, part: FetchedPart) -> None:
        """Move `stop_at` to the high watermark if a record before it may have been replaced by one behind it
        (rule 24).

        The broker's `compacted_to` alone does not show that, since compaction may have removed nothing here.
        Records must be missing too.
        """
        if cursor.stop_at is None or self._is_stop_exact:
            return
        is_lacking = lacks_records(header, cursor.fetch_offset, part.compacted_to)
        if is_lacking or may_hide_transaction(header, cursor.fetch_offset, part.compacted_to):
            cursor.seen_compacted_to = max(cursor.seen_compacted_to, part.compacted_to)
        if is_lacking and part.compacted_to > cursor.stop_at:
            cursor.stop_at = part.high_watermark
            self.ends_moved += 1

    def _check_for_gap(self, cursor: Cursor, header: BatchHeader, log_start: int) -> bool:
        """Check for a gap before a batch. Returns False if the gap is an error, and the batch must not be
        used.

        Missing offsets above the log start are due to compaction, and are not a gap.
        """
        resumed_at = min(header.base_offset, log_start)
        if resumed_at <= cursor.fetch_offset or cursor.floating:
            return True
        epoch = _epoch_of(header)
        return self._skip_gap_or_halt(
            cursor, resumed_at, 0, log_start, header.next_offset, leader_epoch=epoch
        )

    def _skip_lost_records(self, cursor: Cursor, header: BatchHeader, part: FetchedPart) -> bool:
        """Treat the records that an administrator has given up as a gap (rule 52). `header` is the mark that
        stands in their place. Returns as `_check_for_gap`.
        """
        if cursor.stop_at is not None and cursor.stop_at <= header.base_offset:
            return True
        hidden = max(0, header.base_offset - cursor.fetch_offset)
        end = header.next_offset
        return self._skip_gap_or_halt(
            cursor, end, hidden, end, part.high_watermark, leader_epoch=_epoch_of(header), is_lost=True
        )

    def _skip_gap_or_halt(
        self,
        cursor: Cursor,
        resumed_at: int,
        hidden: int,
        log_start: int,
        log_end: int,
        *,
        leader_epoch: int | None,
        is_lost: bool = False,
        is_trimmed: bool = False,
    ) -> bool:
        """Move the cursor over a gap to `resumed_at`, and return True. If the user wants gaps raised and
        records are missing, halt the cursor with OffsetOutOfRange and return False.

        `hidden` counts the missing offsets that held no visible record. `log_start` and `log_end` are for the
        error. `leader_epoch` is the one that belongs to `resumed_at`.
        """
        offset = cursor.fetch_offset
        skipped = resumed_at - offset - hidden
        may_skip = self._on_gap == "warn" or (self._on_gap is None and (is_lost or is_trimmed))
        if skipped and not may_skip:
            topic, partition = cursor.key
            error = OffsetOutOfRange(
                topic=topic, partition=partition, offset=offset, log_start=log_start, log_end=log_end
            )
            error.remedy = _gap_remedy(self.group, cursor.key, resumed_at, is_lost=is_lost)
            self._halt(cursor, error)
            return False
        self.buffer.push(FetchedGap(cursor, cursor.generation, skipped, resumed_at, is_lost, leader_epoch))
        cursor.fetch_offset = resumed_at
        if leader_epoch is not None:
            cursor.fetched_epoch = leader_epoch
        return True

    def _on_divergence(self, session: FetcherSession, cursor: Cursor, resumed_at: int) -> None:
        """Continue at `resumed_at`: an unclean election or a truncation removed records already read."""
        del session.cursors[cursor.handle]
        cursor.session = None
        cursor.place = None
        cursor.has_diverged = True
        self.replan = True
        self.buffer.push(FetchedDivergence(cursor, cursor.generation, cursor.fetch_offset, resumed_at))
        cursor.fetch_offset = resumed_at

    def _on_corrupt_batch(self, cursor: Cursor, error: CorruptBatch, now: float) -> None:
        """Fetch a corrupt batch again, or halt the cursor after CORRUPT_ATTEMPTS."""
        self._detach(cursor)
        self.replan = True  # the leader does not know of the error, so it will not end the subscription
        cursor.corrupt += 1
        if cursor.corrupt < CORRUPT_ATTEMPTS:
            self._record_failure(cursor, error, now)
            return
        cursor.corrupt = 0
        self._halt(cursor, CorruptBatch(reason=error.reason, offset=cursor.fetch_offset))

    def _on_subscription_ended(
        self, session: FetcherSession, cursor: Cursor, error: MillpondError, part: FetchedPart, now: float
    ) -> None:
        """Handle a subscription that the broker has ended with an error: skip a gap, retry, or halt."""
        del session.cursors[cursor.handle]
        cursor.session = None
        if cursor.follows:  # also for a gap: a follower may not know yet that it is due to a trim
            self._fall_back_to_leader(cursor, now)
        elif isinstance(error, OffsetOutOfRange) and error.log_start > cursor.fetch_offset:
            if cursor.floating:
                cursor.fetch_offset = cursor.next_offset = error.log_start
                cursor.fetched_epoch = cursor.read_epoch = part.leader_epoch
            elif not self._skip_gap_or_halt(
                cursor,
                error.log_start,
                part.hidden_offsets,
                error.log_start,
                error.log_end,
                leader_epoch=part.leader_epoch,
                is_trimmed=part.is_trimmed,
            ):
                return
            cursor.retry_at = now
            cursor.place = None
        elif error.retriable or error.refresh_metadata:
            self._record_failure(cursor, error, now)
        else:
            self._halt(cursor, error)

    def _halt(self, cursor: Cursor, error: MillpondError) -> None:
        """Add an error to the buffer, and stop fetching until it has been raised."""
        self._detach(cursor)
        cursor.halted = True
        self.buffer.push(FetchedError(cursor, cursor.generation, error))

    # --- the buffer -------------------------------------------------------------------------------------

    def drop_stale(self) -> None:
        """Drop the items that `pop` would skip next."""
        while self.buffer.has_stale_next():
            item = self.buffer.pop()
            if isinstance(item, FetchedBatch):
                self._release(item)

    def _release(self, item: FetchedBatch) -> None:
        """Stop counting a batch against its session's share of the buffer."""
        if item.session in self.sessions:
            self.sessions[item.session].buffered_bytes -= item.size_bytes

    def pop_batch(self) -> FetchedBatch | None:
        """Return the next item if it is a batch for the user. Any other item stays in the buffer."""
        item = self.buffer.pop_batch()
        if item is not None:
            self._release(item)
        return item

    def pop(self, now: float) -> Fetched | None:
        """Return the next item for the user, or None. After an error, the partition is fetched again."""
        while (item := self.buffer.pop()) is not None:
            if isinstance(item, FetchedBatch):
                self._release(item)
            if item.cursor is None:
                return item
            if item.generation != item.cursor.generation:
                continue  # fetched before a seek, or for a partition that was removed
            if isinstance(item, FetchedError):
                item.cursor.halted = False
                self._back_off(item.cursor, now)
            return item
        return None


def _gap_remedy(group: str | None, key: TopicPartition, resumed_at: int, *, is_lost: bool) -> str:
    if group is None:
        return f"To skip the deleted records, start at {resumed_at}, or pass on_gap='warn' (--on-gap warn)"
    # A shift by 0 moves the group to the log start in each partition where it is before that.
    where = f"--partition {key.partition} --to {resumed_at}" if is_lost else "--shift 0"
    command = f"millpond group reset-offsets {shlex.quote(group)} --topic {key.topic} {where}"
    return f"To skip the deleted records, run: {command}"


def _epoch_of(header: BatchHeader) -> int | None:
    return header.leader_epoch if header.leader_epoch >= 0 else None


def _later_ends(known: tuple[int, int] | None, reported: tuple[int, int] | None) -> tuple[int, int] | None:
    """Return the last stable offset and the high watermark after a follower has reported its own."""
    if known is None or reported is None:
        return reported
    known_stable, known_watermark = known
    stable, watermark = reported
    return max(known_stable, stable), max(known_watermark, watermark)


def _batch_at(data: memoryview, at: int) -> tuple[Batch, MillpondError | None]:
    """Parse the batch at `at` and verify its checksum. Also returns the error of a batch with an unknown
    format.

    Raises CorruptBatch if the batch is damaged, so that its end is not certain.
    """
    header = parse_header(data, at)
    size_bytes = LENGTH_END + header.batch_length
    piece = data[at : at + size_bytes]
    if size_bytes < HEADER_BYTES or len(piece) != size_bytes:
        raise CorruptBatch(reason=f"a batch of {size_bytes} bytes in {len(piece)}")
    unreadable = None
    try:
        check_header(header)
    except UnsupportedFormat as error:
        unreadable = error  # if the batch is intact, reading can continue after it
    if crc32c(piece[CRC_START:]) != header.crc:
        raise CorruptBatch(reason="checksum")
    if header.last_offset_delta < 0:
        raise CorruptBatch(reason="a batch that ends before it begins")
    return Batch(header, piece), unreadable


def _check_batch_offsets(cursor: Cursor, header: BatchHeader, part: FetchedPart) -> None:
    """Raise CorruptBatch if a batch's base offset, which its checksum does not cover, is impossible.

    The batch is then fetched again. Trusting the offset would skip records.
    """
    if header.next_offset > part.high_watermark:
        reason = f"it ends at {header.next_offset}, past the high watermark {part.high_watermark}"
        raise CorruptBatch(reason=reason)
    expected = max(cursor.fetch_offset, part.log_start)
    may_skip_offsets = cursor.holes or cursor.floating
    if header.base_offset > expected and not may_skip_offsets:
        raise CorruptBatch(
            reason=f"it begins at {header.base_offset} where {expected} is next; if `cluster status`"
            f" says that {cursor.key.topic}-{cursor.key.partition} has lost records, read on from there"
        )

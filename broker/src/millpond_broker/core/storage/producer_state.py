"""The producer state of a partition: the epoch and the last five batches of each producer (rule 16).

All replicas rebuild it from a snapshot and the log, so every leader recognizes retries. A replica whose log
begins after offset 0 fetches the earlier part from another replica.

`storage.log` passes every batch to `Producers.observe`, and `storage.producer_files` stores the snapshots. A
leader must call `Producers.check` before it appends.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from copy import copy
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple

from millpond.wire.errors import OutOfOrderSequence, ProducerFenced
from millpond.wire.ranges import OffsetSet
from millpond.wire.records.compacted import is_lost
from millpond.wire.records.header import KEYED_ID_MIN, NO_PRODUCER_ID, Attributes, BatchHeader
from millpond_broker.core.storage.idempotency_keys import IdempotencyKeys, KeyedBatch
from millpond_broker.core.transactions.log import EPOCHS_OF_ID, LogTransactions, Transaction, predecessor_id

BATCHES_REMEMBERED: Final = 5
"""The number of batches that a producer may have in progress (rule 19), so all possible retries are among
them."""
EXPIRY_MS: Final = 24 * 3600 * 1000
"""How long a producer must be silent before its state may be dropped (rule 19)."""
GAPS_MAX: Final = 100
"""How many gaps are remembered. Beyond this the shortest is forgotten, which miscounts the fewest offsets."""
PRODUCERS_KEPT: Final = 1000
"""The number of producers whose state is kept even if they are silent. State is dropped only to save memory,
because a batch that is being retried could then be written twice.
"""
PRODUCERS_MAX: Final = 50_000
"""The most producers whose state is kept, which takes 20 MB of memory. A limit is needed, since a batch of 77
bytes is enough to add a producer. A producer is dropped for another one only after it was silent while 50,000
others wrote.
"""
EXPORT_BATCHES_MAX: Final = 10_000
"""How many batches one export describes. The fetching replica takes them in on its event loop."""
_EXPORT_TAG: Final = b"prod"
"""The first bytes of an export of producers."""
_EXPORT_HEAD: Final = struct.Struct("<4sq")
"""The tag, and the offset below which the fetching replica still lacks producers."""
_EXPORT_ROW: Final = struct.Struct("<qiiiqq")
"""A producer id, its epoch, and the fields of a `SeenBatch`."""
_SEQUENCE_MODULUS: Final = 1 << 31
_OF_MARKER: Final = -1
"""Stands in for a marker's sequence number, so that the next batch must have sequence 0."""


class SeenBatch(NamedTuple):
    """The sequence numbers and offset of an appended batch, by which a retry is recognized. Sequence numbers
    continue with 0 after 2**31 - 1.

    `timestamp` is the latest timestamp that the log had with this batch. The batch's own timestamp may be
    much older, which would make its producer expire at once.
    """

    first_sequence: int
    last_sequence: int
    base_offset: int
    timestamp: int


class NextSequence(NamedTuple):
    """The sequence number that follows a producer's latest transactional batch, and that batch's epoch."""

    epoch: int
    sequence: int


class ActiveProducer(NamedTuple):
    """A producer's latest batch in a partition, and the first offset of its open transaction."""

    producer_id: int
    epoch: int
    last_sequence: int
    timestamp: int
    transaction_offset: int | None


class ProducerState:
    """The epoch of one producer in one partition, and its last batches, oldest first. Once a state is in
    `Producers`, it is never changed: another thread may be reading it for a snapshot.
    """

    __slots__ = ("batches", "before_marker", "epoch")

    def __init__(self, epoch: int, batches: Iterable[SeenBatch] = ()) -> None:
        self.epoch = epoch
        self.batches = tuple(batches)[-BATCHES_REMEMBERED:]
        self.before_marker: NextSequence | None = None
        """Where the producer's sequence stood at its latest marker, if that is known."""


class Producers:
    """The state of all producers by id. Batches must be observed in the order of their offsets."""

    def __init__(self, first_offset: int = 0) -> None:
        # In the order of their latest batches, the longest silent first; at most PRODUCERS_MAX.
        self._states: dict[int, ProducerState] = {}
        self.keys = IdempotencyKeys()
        """The idempotency keys. Each has a producer id of its own. They are kept apart, so that they displace
        no other producer.
        """
        self.keys.lacks_below = first_offset
        """This replica has not seen the batches below this offset, so it would take their retries for new
        batches. Idempotency keys have such an offset of their own, since they are fetched and forgotten by
        other rules.
        """
        self.lacks_below = first_offset
        """The batches below this offset were not seen, so their retries would be taken for new batches.
        Idempotency keys have their own offset, since they are fetched and forgotten by other rules.
        """
        # The latest timestamp of all batches so far.
        self._latest = 0
        # Where the latest batch ends, if that is known, and where the latest gap between batches ends.
        self._end = first_offset or None
        self._gap_end = 0
        # The length of the last gap that was dropped from `gaps` to make room.
        self._forgotten_gap_length = 0
        # See `take_displaced_ms`.
        self._displaced_ms = 0
        self.transactions = LogTransactions()
        """What the log says about transactions."""
        self.gaps = OffsetSet()
        """The offsets that no batch covers, or that a batch marks as lost (rule 52). Unless the log is
        compacted, their records are lost or never existed. The set is replaced and never changed, since a
        snapshot may be reading it.
        """

    def __len__(self) -> int:
        return len(self._states) + self.keys.count

    def get(self, producer_id: int) -> ProducerState | None:
        """Return the state of a producer, or None if there is none."""
        if producer_id < KEYED_ID_MIN:
            return self._states.get(producer_id)
        batches = list(islice(self.keys.find(producer_id), BATCHES_REMEMBERED))
        if not batches:
            return None
        return _state_of_key(batches)

    def has_reached(self, producer_id: int, sequence: int, end: int) -> bool:
        """Whether a producer has written this sequence number, or a later one, before the offset `end`."""
        state = self.get(producer_id)
        for seen in () if state is None else state.batches:
            is_at_or_past = (seen.last_sequence - sequence) % _SEQUENCE_MODULUS < _SEQUENCE_MODULUS // 2
            if is_at_or_past and seen.base_offset < end:
                return True
        return False

    def describe(self) -> list[ActiveProducer]:
        """Return the producers that the partition remembers, without idempotency keys."""
        first_offsets: dict[int, int] = {}
        for transaction, offsets in self.transactions.open.items():
            first_offsets.setdefault(transaction.producer_id, next(iter(offsets)).start)
        producers = []
        for producer_id, state in self._states.items():
            last = state.batches[-1]
            epoch = state.epoch
            sequence = last.last_sequence
            if _ends_with_marker(state) and state.before_marker is not None:
                epoch = state.before_marker.epoch
                sequence = (state.before_marker.sequence - 1) % _SEQUENCE_MODULUS
            producers.append(
                ActiveProducer(producer_id, epoch, sequence, last.timestamp, first_offsets.get(producer_id))
            )
        return producers

    def check(self, header: BatchHeader, first_epoch: int | None = None) -> SeenBatch | None:
        """Check whether a batch may be appended next (rules 17 and 18). Return the earlier batch that it
        repeats, or None if it is new.

        `first_epoch` is given for a delegated producer, whose sequence runs on from one transaction to the
        next. It is the epoch of the producer's first transaction, and negative if that was under the producer
        id before this one (rule 26).

        Raises OutOfOrderSequence, ProducerFenced. The state does not change before `observe`, which is called
        after the append.
        """
        state = self.get(header.producer_id)
        if first_epoch is not None:
            began_under_predecessor = first_epoch < 0
            if began_under_predecessor and _has_no_sequence(state):
                self._check_continues_predecessor(header, first_epoch)
        if state is None:
            return None  # no producer id, or one that is unknown or dropped: any sequence number is accepted
        if header.producer_epoch < state.epoch:
            raise ProducerFenced(producer_id=header.producer_id, epoch=header.producer_epoch)
        first = header.base_sequence
        last = (first + header.last_offset_delta) % _SEQUENCE_MODULUS
        if header.producer_epoch > state.epoch:
            expected = 0
        else:
            for seen in state.batches:
                if seen.first_sequence == first and seen.last_sequence == last:
                    return seen
            expected = (state.batches[-1].last_sequence + 1) % _SEQUENCE_MODULUS
        if first_epoch is not None:
            begins_transaction = header.producer_epoch > state.epoch or _ends_with_marker(state)
            if begins_transaction:
                following = self.next_sequence(header.producer_id)
                if following is None:
                    return None  # as for an unknown producer
                expected = 0
                if following.epoch >= first_epoch:  # the earlier transaction was this producer's too
                    expected = following.sequence
        if first != expected:
            raise OutOfOrderSequence(producer_id=header.producer_id, sequence=first, expected=expected)
        return None

    def is_retry(self, header: BatchHeader) -> bool:
        """Whether a batch repeats an earlier one."""
        try:
            return self.check(header) is not None
        except (OutOfOrderSequence, ProducerFenced):
            return False

    def _check_continues_predecessor(self, header: BatchHeader, first_epoch: int) -> None:
        """Raise OutOfOrderSequence unless a delegated producer's first batch under an id continues what it
        has written under the id before.
        """
        following = self.next_sequence(predecessor_id(header.producer_id))
        if following is None or following.epoch < first_epoch + EPOCHS_OF_ID:
            return
        if header.base_sequence != following.sequence:
            raise OutOfOrderSequence(
                producer_id=header.producer_id, sequence=header.base_sequence, expected=following.sequence
            )

    def next_sequence(self, producer_id: int) -> NextSequence | None:
        """Return what follows a producer's latest transactional batch, or None if that is not known."""
        state = self._states.get(producer_id)
        if state is None or self._is_before_gap(state):
            return None
        if _ends_with_marker(state):
            return state.before_marker
        if not self._has_open_transaction(producer_id, state):
            return None  # compaction has made these batches ordinary ones, and may have removed later ones
        return NextSequence(state.epoch, (state.batches[-1].last_sequence + 1) % _SEQUENCE_MODULUS)

    def _is_before_gap(self, state: ProducerState) -> bool:
        """Whether compaction may have removed later batches of a producer before this replica got them."""
        return state.batches[-1].base_offset < self._gap_end

    def observe(self, header: BatchHeader) -> None:
        """Record a batch that is in the log: the gap before it, its transaction, and its producer's
        sequence.
        """
        base_offset, _, _, _, _, attributes, delta, _, max_ms, producer_id, epoch, first, count = header
        if self._end is None:
            self.keys.lacks_below = base_offset
        elif base_offset > self._end:
            self._gap_end = base_offset
            self.note_gap(self._end, base_offset)
        self._end = base_offset + delta + 1
        if self.keys.lacks_below:  # noqa: SIM102 - one thought to a line
            # The window of keys begins with the first batch that was seen. If keys are owed, the clock says
            # when.
            if self.keys.begins_ms is None and not self.keys.is_owed:
                self.keys.begins_ms = max_ms
        if max_ms > self._latest:  # noqa: PLR1730 - saves a call
            self._latest = max_ms
        if producer_id == NO_PRODUCER_ID:
            if not count:
                self._observe_empty(header)
            return
        if attributes & Attributes.TRANSACTIONAL:
            if attributes & Attributes.CONTROL:
                self._end_epoch(header)  # first, while the transaction counts as open
                self.transactions.observe(header)
                return
            self.transactions.observe(header)
        last = (first + delta) % _SEQUENCE_MODULUS
        if producer_id >= KEYED_ID_MIN:
            at_ms = self.keys.time_for(self._latest)
            self.keys.add(producer_id, KeyedBatch(epoch, first, last, base_offset, at_ms))
            return
        seen = SeenBatch(first, last, base_offset, self._latest)
        before = self._states.pop(producer_id, None)
        if before is None or before.epoch != epoch:
            state = ProducerState(epoch, (seen,))
        else:
            state = ProducerState(epoch, (*before.batches, seen))
            state.before_marker = before.before_marker
        self._states[producer_id] = state
        if len(self._states) > PRODUCERS_MAX:
            self._evict_longest_silent()

    def _observe_empty(self, header: BatchHeader) -> None:
        self.transactions.observe_empty(header)
        if is_lost(header):
            self.note_gap(header.base_offset, header.next_offset)

    def note_gap(self, start: int, end: int) -> None:
        """Record that the log has no records from `start` up to `end`."""
        # A compacted log can have a gap before each batch. Those that would be dropped anyway cost no copy.
        if end - start <= self._forgotten_gap_length:
            return
        gaps = self.gaps.copy()
        gaps.add(start, end)
        if len([*gaps]) > GAPS_MAX:
            shortest = min(gaps, key=lambda gap: gap.end - gap.start)
            gaps.discard(*shortest)
            self._forgotten_gap_length = shortest.end - shortest.start
        self.gaps = gaps

    def _end_epoch(self, marker: BatchHeader) -> None:
        """Bump the producer's epoch at a transaction's marker (rules 18 and 20).

        Batches of the transaction that are still in flight then have an old epoch, and are refused.
        """
        epoch = marker.producer_epoch + 1
        following = self.next_sequence(marker.producer_id)
        state = self._states.pop(marker.producer_id, None)
        if state is None or state.epoch < epoch:
            state = ProducerState(
                epoch, [SeenBatch(_OF_MARKER, _OF_MARKER, marker.base_offset, self._latest)]
            )
            state.before_marker = following
        self._states[marker.producer_id] = state
        self._evict_longest_silent()

    def _has_open_transaction(self, producer_id: int, state: ProducerState) -> bool:
        """Whether a producer has a transaction open.

        Its state is then kept however long it is silent: no marker has ended its epoch yet, so a late retry
        of a batch would be taken for a new batch.
        """
        return Transaction(producer_id, state.epoch) in self.transactions.open

    def _evict_longest_silent(self) -> None:
        for _ in range(len(self._states) - PRODUCERS_MAX):
            producer_id = next(iter(self._states))
            state = self._states.pop(producer_id)
            if self._has_open_transaction(producer_id, state):
                self._states[producer_id] = state  # move it to the end of the eviction order
            else:
                self._displaced_ms = state.batches[-1].timestamp

    def take_displaced_ms(self) -> int:
        """Return when the producer last wrote that was most recently dropped to make room, or 0 if none was
        dropped since the last call.
        """
        at_ms = self._displaced_ms
        self._displaced_ms = 0
        return at_ms

    def needs_marker(self, transaction: Transaction) -> bool:
        """Whether the transaction is still open in this log, or its producer epoch is not fenced yet."""
        state = self._states.get(transaction.producer_id)
        has_ended = state is not None and state.epoch > transaction.epoch
        return transaction in self.transactions.open or not has_ended

    def expire(self, now_ms: int, keep: int = PRODUCERS_KEPT) -> None:
        """Drop producers that were silent for EXPIRY_MS, the longest silent first, down to `keep`."""
        excess = len(self._states) - keep
        if excess <= 0:
            return

        def is_silent(item: tuple[int, ProducerState]) -> bool:
            _, state = item
            return now_ms - state.batches[-1].timestamp > EXPIRY_MS

        silent = sorted(
            (state.batches[-1].timestamp, producer_id)
            for producer_id, state in takewhile(is_silent, self._states.items())
            if not self._has_open_transaction(producer_id, state)
        )
        for _, producer_id in silent[:excess]:
            del self._states[producer_id]

    def remembered(self, below: int) -> frozenset[int]:
        """Return the base offsets, below `below`, of the batches by which retries are recognized,
        without those of idempotency keys.
        """
        return frozenset(
            batch.base_offset
            for state in self._states.values()
            for batch in state.batches
            if batch.base_offset < below
        )

    @property
    def lacks_any_below(self) -> int:
        """The offset below which producers or idempotency keys are lacking, or 0 if none are."""
        return max(self.lacks_below, self.keys.lacks_below)

    def matter_below(self, offset: int) -> bool:
        """Whether a replica that has not seen the batches below an offset may miss a retry."""
        if offset == 0:
            return False
        has_some = any(state.batches[0].base_offset < offset for state in self._states.values())
        return has_some or self.lacks_below > 0

    def export_below(self, below: int) -> bytes:
        """Return the latest of the remembered batches below an offset, for `merge_fetched`."""
        rows = [
            (batch.base_offset, producer_id, state.epoch, batch)
            for producer_id, state in self._states.items()
            for batch in state.batches
            if batch.base_offset < below
        ]
        rows.sort()
        still_lacking = min(self.lacks_below, below)
        if len(rows) > EXPORT_BATCHES_MAX:
            rows = rows[-EXPORT_BATCHES_MAX:]
            still_lacking, *_ = rows[0]  # its base offset
        packed = (_EXPORT_ROW.pack(producer_id, epoch, *batch) for _, producer_id, epoch, batch in rows)
        return _EXPORT_HEAD.pack(_EXPORT_TAG, still_lacking) + b"".join(packed)

    def merge_fetched(self, exported: bytes) -> bool:
        """Take what another replica has exported below `lacks_below`. Return whether less is lacking now.
        Raises ValueError if the bytes are no export of producers.
        """
        has_whole_rows = len(exported) % _EXPORT_ROW.size == _EXPORT_HEAD.size
        if not (has_whole_rows and exported.startswith(_EXPORT_TAG)):
            raise ValueError("the bytes are no export of producers")
        _, still_lacking = _EXPORT_HEAD.unpack_from(exported)
        if still_lacking >= self.lacks_below:
            return False
        fetched: dict[int, ProducerState] = {}  # in the order of their latest batches, as the rows come
        for producer_id, epoch, *fields in _EXPORT_ROW.iter_unpack(exported[_EXPORT_HEAD.size :]):
            earlier = fetched.pop(producer_id, None)
            batches: tuple[SeenBatch, ...] = ()
            if earlier is not None:
                batches = earlier.batches
            fetched[producer_id] = ProducerState(epoch, (*batches, SeenBatch(*fields)))
        for producer_id in fetched.keys() & self._states.keys():
            self._states[producer_id] = _merged(self._states[producer_id], fetched.pop(producer_id))
        self._states = fetched | self._states  # those that were only fetched have been silent the longest
        self._evict_longest_silent()
        self.lacks_below = still_lacking
        return True

    def frozen(self) -> Producers:
        """Return a copy of which another thread can take snapshots."""
        frozen = copy(self)
        frozen._states = self._states.copy()  # noqa: SLF001 - of this class
        frozen.keys = self.keys.frozen()
        frozen.transactions = self.transactions.frozen()
        return frozen

    def snapshot(self, keys: int = 0) -> list[Any]:
        """Return the producers, and the latest `keys` idempotency keys, as plain lists.

        [[producer id, epoch, [[first sequence, last sequence, offset, timestamp], …]], …]
        """
        keyed: dict[int, list[KeyedBatch]] = {}
        for producer_id, keyed_batch in self.keys.latest(keys):
            keyed.setdefault(producer_id, []).append(keyed_batch)
        states = self._states | {
            producer_id: _state_of_key(batches) for producer_id, batches in keyed.items()
        }
        return [
            [producer_id, states[producer_id].epoch, [list(batch) for batch in states[producer_id].batches]]
            for producer_id in sorted(states)
        ]

    def sequences_snapshot(self) -> list[list[int]]:
        """Return where sequences stood at the latest markers: [[producer id, epoch, sequence], …]."""
        return sorted(
            [producer_id, *state.before_marker]
            for producer_id, state in self._states.items()
            if state.before_marker is not None and not self._is_before_gap(state)
        )

    @classmethod
    def restore(
        cls,
        snapshot: list[Any],
        transactions: dict[str, Any] | None = None,
        sequences: Iterable[list[int]] = (),
        log_end: int | None = None,
        keys: IdempotencyKeys | None = None,
    ) -> Producers:
        """Restore the state from the snapshots of the producers, the transactions and the sequences, which
        were taken at `log_end`. Without `keys`, those among the producers are used.
        """
        producers = cls()
        producers._end = log_end
        if transactions is not None:
            producers.transactions = LogTransactions.restore(transactions)
        # A snapshot is sorted by id, and `_states` by the offset of each producer's latest batch.
        entries = sorted(snapshot, key=_latest_offset)
        unkeyed = [
            (producer_id, epoch, batches)
            for producer_id, epoch, batches in entries
            if producer_id < KEYED_ID_MIN
        ]
        for producer_id, epoch, batches in unkeyed[-PRODUCERS_MAX:]:
            state = ProducerState(epoch, map(SeenBatch._make, batches))
            producers._states[producer_id] = state
            producers._latest = max(producers._latest, state.batches[-1].timestamp)
        if keys is not None:
            producers.keys = keys
        else:
            keyed = [
                (producer_id, KeyedBatch(epoch, *batch))
                for producer_id, epoch, batches in entries
                if producer_id >= KEYED_ID_MIN
                for batch in batches
            ]
            keyed.sort(key=lambda pair: pair[1].base_offset)
            for producer_id, keyed_batch in keyed:
                producers.keys.add(producer_id, keyed_batch)
        for producer_id, epoch, sequence in sequences:
            if producer_id in producers._states:
                producers._states[producer_id].before_marker = NextSequence(epoch, sequence)
        return producers


def _latest_offset(entry: list[Any]) -> int:
    """Return the base offset of a producer's latest batch, from its entry in a snapshot."""
    _, _, batches = entry
    return SeenBatch._make(batches[-1]).base_offset


def _state_of_key(latest_first: list[KeyedBatch]) -> ProducerState:
    """Return the batches of an idempotency key as a producer's state, with those of its latest epoch."""
    epoch = latest_first[0].epoch
    batches = [
        SeenBatch(batch.first_sequence, batch.last_sequence, batch.base_offset, batch.timestamp)
        for batch in reversed(latest_first)
        if batch.epoch == epoch
    ]
    return ProducerState(epoch, batches)


def _merged(own: ProducerState, fetched: ProducerState) -> ProducerState:
    """Return the state of a producer that has the batches of both. A newer epoch replaces an older one."""
    if own.epoch > fetched.epoch:
        return own
    if own.epoch < fetched.epoch:
        return fetched
    by_offset = {batch.base_offset: batch for batch in (*fetched.batches, *own.batches)}
    merged = ProducerState(own.epoch, (by_offset[offset] for offset in sorted(by_offset)))
    merged.before_marker = own.before_marker
    return merged


def _has_no_sequence(state: ProducerState | None) -> bool:
    """Whether a partition knows nothing of a producer, or only markers."""
    if state is None:
        return True
    return _ends_with_marker(state) and state.before_marker is None


def _ends_with_marker(state: ProducerState) -> bool:
    return state.batches[-1].last_sequence == _OF_MARKER

"""Scheduled messages as a replicated state machine (rules S1 and S2).

The log holds the only copy of the messages, so there are no snapshots. Instead, whatever is still needed from
the oldest part of the log is rewritten at its end, and the log is trimmed (rule H7). An event that removes a
message is stored after all copies of that message, so the log yields the same state wherever it begins.

`schedules.log` hosts the machine.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, NamedTuple

from millpond.wire.schedules import MadeId, made_id
from millpond_broker.core.coordination import Decision, Event, EventCodec
from millpond_broker.core.schedules import events as e
from millpond_broker.core.schedules.changes import Changes
from millpond_broker.core.schedules.due_index import (
    TARGETS_MAX,
    Entry,
    Pending,
    due_ms_of,
    instant,
    target_of,
)
from millpond_broker.core.schedules.messages import (
    MESSAGE,
    NEW,
    NORMAL,
    NUMBER_BYTES,
    Head,
    Message,
    decode_head,
    decode_message,
    encode_message,
    is_recurring,
    plain_head,
    with_number,
)
from millpond_broker.core.transactions.log import Transaction

REMOVED_MAX: Final = 10_000
"""How many removed messages are remembered, for clients that retry a cancellation after a lost response."""

SPARE_NUMBERS: Final = 10**15
"""No log reaches this offset, so no message has a generated id with such a number by itself."""


class Target(NamedTuple):
    """The destination of scheduled messages: a topic, and a priority in it."""

    topic_id: bytes
    priority: int


class Place(NamedTuple):
    """One partition of a target. At most one batch is being produced to it at a time."""

    topic_id: str
    priority: int
    partition: int


Name = bytes | tuple[int, int]
"""Identifies a message: by its topic id followed by its user-chosen id, or else by its due time (ms) and its
number.
"""
Read = Callable[[Iterable[int]], Mapping[int, bytes]]
"""Reads the records at some offsets."""


class Schedule(NamedTuple):
    """Store these messages. The reply says for each whether it replaced another message."""

    messages: Sequence[Message]


class Remove(NamedTuple):
    """Remove these messages, whose records have these sizes. The reply is how many were found."""

    entries: Sequence[Entry]
    sizes: Sequence[int]


class Replace(NamedTuple):
    """Store a message in place of a pending one, whose record has this size."""

    entry: Entry
    size: int
    message: Message


class Produce(NamedTuple):
    """Close the batches that have reached their topics, and open new ones.

    `again`: messages to schedule anew, such as the next runs of recurring ones. An empty `Produce()` stores
    nothing. It is asked in order to wait until the log is committed up to its present end.
    """

    closed: Sequence[Place] = ()
    opened: Sequence[e.Opened] = ()
    again: Sequence[Message] = ()


class Rewrite(NamedTuple):
    """Rewrite pending messages, and open batches with their messages, at the end of the log (rule H7).

    Each record is a pair of offset and bytes.
    """

    records: Sequence[tuple[int, bytes]]
    batches: Mapping[Place, Sequence[tuple[int, bytes]]]


class Release(NamedTuple):
    """Apply the request that a committed transaction has staged in the batch at `offset` (rule S4).

    The messages of a `Schedule` already have their numbers: their offsets in that batch.
    """

    transaction: Transaction
    offset: int
    request: Schedule | Remove


@dataclass(frozen=True, slots=True)
class Batch:
    """A batch on its way to its topic. `offsets`: its messages' offsets in `__scheduled`, by number."""

    opened: e.Opened
    offsets: dict[int, int]
    names: frozenset[bytes] | None = None
    """For each message with a user-chosen id: its topic id followed by that id. None if these are not all
    known, because rewriting an open batch drops the ids.
    """

    @property
    def place(self) -> Place:
        """The partition that the batch goes to."""
        return Place(self.opened.topic_id, self.opened.priority, self.opened.partition)

    def may_have(self, topic_id: bytes, message_id: str) -> bool:
        """Whether the message with this id may be among its messages."""
        if self.opened.topic_id != topic_id.hex():
            return False
        made = made_id(message_id)
        if made is not None and made.number in self.opened.numbers:
            return True
        if self.names is not None:
            return topic_id + message_id.encode() in self.names
        return made is None or made.due_ms in self.opened.due_ms


class _NamedMessage(NamedTuple):
    """A pending message with a user-chosen id: its key in the index, and the size of its record."""

    when: int
    number: int
    size: int


class ScheduleMachine:
    """The state machine for the scheduled messages of one partition of `__scheduled`.

    `next_offset` is the offset of the next event to apply, and is set by the host.
    """

    codec: EventCodec = e.CODEC

    def __init__(self) -> None:
        self.pending: Final = Pending()
        self.targets: Final[list[Target]] = []
        """Every target that this machine has seen. A target's number is its index here."""
        self.batches: Final[dict[Place, Batch]] = {}
        """The open batch of each partition (rule S1). Its messages are no longer in `pending`."""
        self.staged: Final[dict[Transaction, list[int]]] = {}
        """By transaction, the offsets of its batches that have not taken effect yet, in order. The host adds
        them, and drops those of aborted transactions.
        """
        self.changes: Final = Changes()
        self.next_offset = 0
        self.has_gap = False
        """Whether damaged records of the log were given up (rule 52)."""
        self.unaccepted_gaps: set[int] = set()
        """The ends of the gaps that no administrator has accepted yet (rule H6)."""
        self.live_bytes = 0
        """The size of the records of pending messages."""
        self._target_numbers: dict[tuple[bytes, int], int] = {}
        self._producing: dict[int, Batch] = {}
        """The open batch of each message that is in one, by the message's number."""
        # Messages with user-chosen ids, by topic id and id; and the reverse mapping, from their numbers.
        self._named: dict[bytes, _NamedMessage] = {}
        self._names: dict[int, bytes] = {}
        # The numbers of the named messages that recur.
        self._recurring: dict[int, None] = {}
        self._recently_removed: dict[Name, None] = {}
        """The last REMOVED_MAX messages that were removed, oldest first."""

    def decide(self, request: Any, _now_ms: int) -> Decision:
        """Return the events and the reply for a request, without changing the state."""
        return self._deciders[type(request)](self, request)

    def apply(self, event: Event) -> None:
        """Apply the event at `next_offset`, and advance that offset."""
        self._appliers[type(event)](self, event)
        self.next_offset += 1

    def load(self, records: Sequence[bytes]) -> None:
        """Apply these records of the log, from `next_offset` on. For most messages this is twice as fast as
        `apply`.
        """
        numbers = self._target_numbers
        pending = self.pending
        for data in records:
            plain = plain_head(data)
            target = None if plain is None else numbers.get((plain[1], NORMAL))
            if plain is None or target is None:
                self.apply(self.codec.decode(data))
                continue
            pending.add(instant(plain[0], target), self.next_offset, self.next_offset)
            self.live_bytes += len(data)
            self.next_offset += 1

    def note_gap(self, end: int) -> None:
        """Note, while loading, that the log has lost records just before this offset."""
        self.has_gap = True
        self.unaccepted_gaps.add(end)

    def snapshot(self) -> Iterator[Event]:
        """Return only the batches that are being produced, because the log holds the messages."""
        return iter([batch.opened for batch in self.batches.values()])

    # --- reading --------------------------------------------------------------------------------------

    def find_by_id(self, topic_id: bytes, message_id: str) -> Entry | None:
        """Return the message with this id, or None if none can still be cancelled."""
        found = self._named.get(topic_id + message_id.encode())
        if found is not None:
            return self._find_entry(found.when, found.number)
        made = made_id(message_id)
        if made is None or made.number in self._names:  # the message with that number has another id
            return None
        return self.find_by_number(topic_id, made.due_ms, made.number)

    def with_free_ids(self, messages: Sequence[Message], partition: int, offset: int) -> list[Message]:
        """Return messages that are to be stored from `offset` on. One whose generated id a restored message
        has gets another (rule S2).
        """
        found = list(messages)
        for at, message in enumerate(messages) if self._named else ():
            if message.id:
                continue
            made = MadeId(partition, offset + at, message.due_ms)
            while message.topic_id + str(made).encode() in self._named:
                made = made._replace(number=made.number + SPARE_NUMBERS)
                found[at] = message._replace(id=str(made))
        return found

    def recurring_entries(self) -> list[Entry]:
        """Return the pending next run of each recurring schedule."""
        named = (self._named[self._names[number]] for number in self._recurring)
        found = (self._find_entry(each.when, each.number) for each in named)
        return [entry for entry in found if entry is not None]

    def find_by_number(self, topic_id: bytes, due_ms: int, number: int) -> Entry | None:
        """Return the pending message with this due time and number, or None."""
        found = (self._find_entry(instant(due_ms, target), number) for target in self.targets_of(topic_id))
        return next((entry for entry in found if entry is not None), None)

    def _find_entry(self, when: int, number: int) -> Entry | None:
        offset = self.pending.find(when, number)
        return None if offset is None else Entry(when, number, offset)

    def ended_transactions(self, still_open: Container[Transaction]) -> list[Transaction]:
        """Return each producer's oldest transaction with staged batches, if that transaction has ended.

        A producer's later transactions wait for it, so that they take effect in order (rule S4).
        """
        first: dict[int, Transaction] = {}
        for transaction in self.staged:
            first.setdefault(transaction.producer_id, transaction)
        return [transaction for transaction in first.values() if transaction not in still_open]

    def was_removed(self, name: Name) -> bool:
        """Whether a message existed and was cancelled recently."""
        return name in self._recently_removed

    def targets_of(self, topic_id: bytes) -> list[int]:
        """Return the numbers of the topic's targets, one for each priority in use."""
        return [number for number, target in enumerate(self.targets) if target.topic_id == topic_id]

    def target_number(self, place: Place) -> int:
        """Return the index in `targets` of the partition's target, which must be known."""
        return self._target_numbers[Target(bytes.fromhex(place.topic_id), place.priority)]

    def rewrite_of_live_records(self, offset: int, values: Sequence[bytes], read: Read) -> Rewrite:
        """Return the request that copies the live records among `values`, which begin at `offset`, to the
        log's end.

        A record is live if its message is still to be produced, and has no later copy. A message in an open
        batch is copied with the whole batch, whose records `read` fetches.
        """
        needed: list[tuple[int, bytes]] = []
        batches: dict[Place, Sequence[tuple[int, bytes]]] = {}
        for at, data in enumerate(values, offset):
            if data[0] != MESSAGE:
                continue
            head = decode_head(data)
            number = at if head.number == NEW else head.number
            if (batch := self._producing.get(number)) is not None:
                if batch.offsets.get(number) == at and batch.place not in batches:
                    batches[batch.place] = list(read(batch.offsets.values()).items())
                continue
            target = self._target_numbers.get(Target(head.topic_id, head.priority))
            if target is not None and self.pending.find(instant(head.due_ms, target), number) == at:
                needed.append((at, data))
        return Rewrite(needed, batches)

    @property
    def has_room(self) -> bool:
        """Whether another target can be added. Unused targets are forgotten only when a new leader loads."""
        return len(self.targets) < TARGETS_MAX

    # --- deciding -------------------------------------------------------------------------------------

    def _decide_schedule(self, request: Schedule) -> Decision:
        named = {message.topic_id + message.id.encode() for message in request.messages if message.id}
        known = named & self._named.keys()
        replaced = []
        for message in request.messages:
            name = message.topic_id + message.id.encode()
            replaced.append(bool(message.id) and name in known)
            known.add(name)
        return Decision([e.Scheduled(encode_message(each)) for each in request.messages], reply=replaced)

    def _decide_remove(self, request: Remove) -> Decision:
        found: dict[int, list[tuple[int, int, int]]] = {}
        for (when, number, _), size in zip(request.entries, request.sizes, strict=True):
            if self.pending.find(when, number) is not None:
                found.setdefault(target_of(when), []).append((due_ms_of(when), number, size))
        events = []
        for target, rows in found.items():
            topic_id, priority = self.targets[target]
            due_ms, numbers, sizes = zip(*rows, strict=True)
            events.append(e.Removed(topic_id.hex(), priority, due_ms, numbers, sizes))
        return Decision(events, reply=sum(map(len, found.values())))

    def _decide_replace(self, request: Replace) -> Decision:
        """A message with an id needs no removal, since storing it replaces the message with the same id."""
        removal = Remove([], []) if request.message.id else Remove([request.entry], [request.size])
        return Decision([*self._decide_remove(removal).events, e.Scheduled(encode_message(request.message))])

    def _decide_produce(self, request: Produce) -> Decision:
        closed = [e.Closed(*place) for place in request.closed]
        again = [e.Scheduled(encode_message(message)) for message in request.again]
        return Decision([*closed, *request.opened, *again])

    def _decide_release(self, request: Release) -> Decision:
        events = self._deciders[type(request.request)](self, request.request).events
        return Decision([*events, e.Released(*request.transaction, request.offset)])

    def _decide_rewrite(self, request: Rewrite) -> Decision:
        events: list[Event] = [e.Scheduled(with_number(data, offset)) for offset, data in request.records]
        for place, records in request.batches.items():
            sizes = {}
            for offset, data in records:
                message = decode_message(data)
                number = offset if message.number == NEW else message.number
                plain = encode_message(message.as_single_run()._replace(number=number))
                events.append(e.Scheduled(plain))
                sizes[number] = len(plain)
            opened = self.batches[place].opened
            events.append(opened._replace(sizes=tuple(map(sizes.__getitem__, opened.numbers))))
        return Decision(events)

    _deciders: ClassVar[Mapping[type, Callable[[ScheduleMachine, Any], Decision]]] = {
        Schedule: _decide_schedule,
        Remove: _decide_remove,
        Replace: _decide_replace,
        Produce: _decide_produce,
        Release: _decide_release,
        Rewrite: _decide_rewrite,
    }

    # --- applying -------------------------------------------------------------------------------------

    def _apply_scheduled(self, event: e.Scheduled) -> None:
        """Add a new message, or note the new offset of a rewritten one."""
        head = decode_head(event.data)
        offset = self.next_offset
        size = len(event.data)
        number = offset if head.number == NEW else head.number
        # The target is registered for a message of an open batch too, whose first records may have been
        # trimmed away.
        target = self._register_target(head)
        if (batch := self._producing.get(number)) is not None:
            self.changes.note_left([batch.offsets.get(number, offset)], offset)
            batch.offsets[number] = offset
            return
        when = instant(head.due_ms, target)
        if head.number != NEW and (before := self.pending.find(when, number)) is not None:
            self.changes.note_left([before], offset)
            self.pending.move(when, number, offset)
            if before == number:
                self.live_bytes += NUMBER_BYTES  # the first record did not store the number
            if head.id:
                self._named[head.topic_id + head.id] = _NamedMessage(when, number, size)
            return
        if head.id:
            self._bind_id(head.topic_id + head.id, _NamedMessage(when, number, size))
            if is_recurring(event.data):
                self._recurring[number] = None
        self.pending.add(when, number, offset)
        self.live_bytes += size

    def _register_target(self, head: Head) -> int:
        number = self._target_numbers.get((head.topic_id, head.priority))
        if number is None:
            target = Target(head.topic_id, head.priority)
            number = self._target_numbers[target] = len(self.targets)
            self.targets.append(target)
        return number

    def _bind_id(self, name: bytes, named: _NamedMessage) -> None:
        """Give a user-chosen id to a message, and remove the pending message that had it."""
        if (before := self._named.get(name)) is not None:
            offset = self.pending.pop(before.when, before.number)
            if offset is not None:
                self.changes.note_left([offset], self.next_offset)
            self._forget_message(before.number, before.size)
        self._named[name] = named
        self._names[named.number] = name

    def _pop_messages(self, event: e.Removed | e.Opened) -> dict[int, int]:
        """Remove the event's messages, and return their offsets by number.

        Events at the start of the log may refer to messages that were trimmed away.
        """
        target = self._target_numbers.get((bytes.fromhex(event.topic_id), event.priority))
        if target is None:
            return {}
        keys = [
            (instant(due_ms, target), number)
            for due_ms, number in zip(event.due_ms, event.numbers, strict=True)
        ]
        offsets = {}
        for number, size, offset in zip(event.numbers, event.sizes, self.pending.pop_all(keys), strict=True):
            if offset is not None:
                offsets[number] = offset
                self._forget_message(number, size)
        self.changes.note_left(offsets.values(), self.next_offset)
        return offsets

    def _forget_message(self, number: int, size: int) -> None:
        """Drop the size and the name of a message that is no longer pending."""
        self.live_bytes -= size
        if (name := self._names.pop(number, None)) is not None:
            del self._named[name]
            self._recurring.pop(number, None)

    def _apply_removed(self, event: e.Removed) -> None:
        dues = dict(zip(event.numbers, event.due_ms, strict=True))
        names = {number: self._names.get(number, (dues[number], number)) for number in event.numbers}
        for number in self._pop_messages(event):
            self._recently_removed[names[number]] = None
        while len(self._recently_removed) > REMOVED_MAX:
            del self._recently_removed[next(iter(self._recently_removed))]

    def _apply_opened(self, event: e.Opened) -> None:
        names = {number: self._names[number] for number in event.numbers if number in self._names}
        offsets = self._pop_messages(event)
        # A rewritten message without an id may have had one, so the names are known only without such
        # messages.
        is_known = all(number in names or offsets.get(number) == number for number in event.numbers)
        batch = Batch(event, offsets, frozenset(names.values()) if is_known else None)
        before = self.batches.get(batch.place)
        if self.has_gap:  # the `Closed` of the previous batch may be lost, and so may some messages
            self._apply_closed(e.Closed(*batch.place))
            known = batch.offsets | ({} if before is None else before.offsets)
            rows = [
                row for row in zip(event.numbers, event.due_ms, event.sizes, strict=True) if row[0] in known
            ]
            if not rows:
                return
            numbers, due_ms, sizes = zip(*rows, strict=True)
            event = event._replace(numbers=numbers, due_ms=due_ms, sizes=sizes)
            batch = Batch(event, {number: known[number] for number in numbers})
        elif before is not None:  # the batch was rewritten, or is produced under another producer id
            assert before.opened.numbers == event.numbers, "one batch is open for each partition"
            batch = Batch(event, offsets | before.offsets, before.names)
        self.batches[batch.place] = batch
        self._producing |= dict.fromkeys(event.numbers, batch)

    def _apply_closed(self, event: e.Closed) -> None:
        if (batch := self.batches.pop(Place(*event), None)) is not None:
            self.changes.note_left(batch.offsets.values(), self.next_offset)
            for number in batch.opened.numbers:
                del self._producing[number]

    def _apply_released(self, event: e.Released) -> None:
        transaction = Transaction(event.producer_id, event.epoch)
        offsets = self.staged.get(transaction, ())
        if offsets and offsets[0] == event.offset:  # otherwise the log starts after that batch
            del self.staged[transaction][0]
            if not offsets:
                del self.staged[transaction]

    def _apply_loss_accepted(self, event: e.LossAccepted) -> None:
        self.unaccepted_gaps.difference_update(event.ends)

    _appliers: ClassVar[Mapping[type, Callable[[ScheduleMachine, Any], None]]] = {
        e.Scheduled: _apply_scheduled,
        e.Removed: _apply_removed,
        e.Opened: _apply_opened,
        e.Closed: _apply_closed,
        e.Released: _apply_released,
        e.LossAccepted: _apply_loss_accepted,
    }

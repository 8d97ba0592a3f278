"""Scheduled messages as a replicated state machine (rules S1 and S2).

Its log holds the messages, and is the only copy of them. So there are no snapshots: what is still needed of
the oldest part of the log is written again, and the log is trimmed (rule H7). Whatever takes a message out is
stored after all copies of it, so that the log makes the same state from wherever it begins.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, NamedTuple

from millpond_broker.core.coordination import Decision, Event, EventCodec
from millpond_broker.core.schedules import events as e
from millpond_broker.core.schedules.agenda import TARGETS_MAX, Entry, Pending, due_ms_of, instant, target_of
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
    has_runs,
    numbered,
    plain_head,
)
from millpond_broker.core.transactions.log import Transaction

REMOVED_MAX: Final = 10_000
"""Messages that are known to have been removed, for those who ask again because they got no answer."""


class Target(NamedTuple):
    """Where messages go: the topic that was named, and the priority there."""

    topic_id: bytes
    priority: int


class Place(NamedTuple):
    """A partition of a target. One batch at a time is posted there."""

    topic_id: str
    priority: int
    partition: int


Name = bytes | tuple[int, int]
"""A topic id and a chosen id, or when a message is due, in ms, and its number."""
Read = Callable[[Iterable[int]], Mapping[int, bytes]]
"""Reads the records at some offsets."""


class Schedule(NamedTuple):
    """Store these messages. The reply says of each whether it has replaced one."""

    messages: Sequence[Message]


class Remove(NamedTuple):
    """Forget these messages, whose records have these sizes. The reply is how many were there."""

    entries: Sequence[Entry]
    sizes: Sequence[int]


class Post(NamedTuple):
    """Batches are there, and others are to follow. `again`: the next runs of messages that are in them."""

    closed: Sequence[Place] = ()
    opened: Sequence[e.Opened] = ()
    again: Sequence[Message] = ()


class Rewrite(NamedTuple):
    """Write these pending messages again, and the batches for these partitions with theirs (rule H7). Records
    are offsets and bytes.
    """

    records: Sequence[tuple[int, bytes]]
    batches: Mapping[Place, Sequence[tuple[int, bytes]]]


class Release(NamedTuple):
    """Do what a batch of a committed transaction asks for (rule S4). Its messages have their numbers."""

    transaction: Transaction
    offset: int
    request: Schedule | Remove


@dataclass(frozen=True, slots=True)
class Batch:
    """A batch that is being posted. `offsets`: where its messages are, by number."""

    opened: e.Opened
    offsets: dict[int, int]

    @property
    def place(self) -> Place:
        """Where it is going."""
        return Place(self.opened.topic_id, self.opened.priority, self.opened.partition)


class _Named(NamedTuple):
    when: int
    number: int
    size: int


class ScheduleMachine:
    """See the module. `next_offset` is that of the next event to be applied, and set by the host."""

    codec: EventCodec = e.CODEC

    def __init__(self) -> None:
        self.pending: Final = Pending()
        self.targets: Final[list[Target]] = []
        self.batches: Final[dict[Place, Batch]] = {}
        self.staged: Final[dict[Transaction, list[int]]] = {}
        """The offsets of the batches of transactions that have had no effect yet, in order. The host adds
        them, and drops those that were aborted."""
        self.next_offset = 0
        self.live_bytes = 0
        """The size of the records of pending messages."""
        self._target_numbers: dict[tuple[bytes, int], int] = {}
        self._posting: dict[int, Batch] = {}
        # Messages with chosen ids, by topic id and id, and the other way round.
        self._named: dict[bytes, _Named] = {}
        self._names: dict[int, bytes] = {}
        # Those of them that are posted again and again, by number.
        self._with_runs: dict[int, None] = {}
        self._recently_removed: dict[Name, None] = {}

    def decide(self, request: Any, _now_ms: int) -> Decision:
        """As `coordination.StateMachine`."""
        return self._deciders[type(request)](self, request)

    def apply(self, event: Event) -> None:
        """As `coordination.StateMachine`."""
        self._appliers[type(event)](self, event)
        self.next_offset += 1

    def load(self, records: Sequence[bytes]) -> None:
        """Apply these records of the log, from `next_offset` on. For most messages this is twice as fast as
        `apply`.
        """
        numbers, pending = self._target_numbers, self.pending
        for data in records:
            plain = plain_head(data)
            target = None if plain is None else numbers.get((plain[1], NORMAL))
            if plain is None or target is None:
                self.apply(self.codec.decode(data))
                continue
            pending.add(instant(plain[0], target), self.next_offset, self.next_offset)
            self.live_bytes += len(data)
            self.next_offset += 1

    def snapshot(self) -> Iterator[Event]:
        """Only the batches that are being posted: the log has the messages."""
        return iter([batch.opened for batch in self.batches.values()])

    # --- reading --------------------------------------------------------------------------------------

    def named(self, topic_id: bytes, chosen: str) -> Entry | None:
        """The message with a chosen id; None: there is none that could still be cancelled."""
        found = self._named.get(topic_id + chosen.encode())
        return None if found is None else self._entry(found.when, found.number)

    def with_runs(self) -> list[Entry]:
        """The next runs of all cron schedules."""
        named = (self._named[self._names[number]] for number in self._with_runs)
        found = (self._entry(each.when, each.number) for each in named)
        return [entry for entry in found if entry is not None]

    def numbered(self, topic_id: bytes, due_ms: int, number: int) -> Entry | None:
        """A message without one, likewise."""
        found = (self._entry(instant(due_ms, target), number) for target in self.targets_of(topic_id))
        return next((entry for entry in found if entry is not None), None)

    def _entry(self, when: int, number: int) -> Entry | None:
        offset = self.pending.find(when, number)
        return None if offset is None else Entry(when, number, offset)

    def next_ended(self, still_open: Container[Transaction]) -> Transaction | None:
        """The next staged transaction that has ended, as all earlier ones of its producer have."""
        waiting = set()
        for transaction in self.staged:
            if transaction in still_open:
                waiting.add(transaction.producer_id)
            elif transaction.producer_id not in waiting:
                return transaction
        return None

    def was_removed(self, name: Name) -> bool:
        """Whether a message was there and was cancelled lately."""
        return name in self._recently_removed

    def targets_of(self, topic_id: bytes) -> list[int]:
        """The topic, in all priorities."""
        return [number for number, target in enumerate(self.targets) if target.topic_id == topic_id]

    def target_number(self, place: Place) -> int:
        """What a known target is called in instants."""
        return self._target_numbers[Target(bytes.fromhex(place.topic_id), place.priority)]

    def still_needed(self, offset: int, values: Sequence[bytes], read: Read) -> Rewrite:
        """What is needed of the records from this offset on: messages that are still to be posted, and have
        no later copy.
        """
        needed: list[tuple[int, bytes]] = []
        batches: dict[Place, Sequence[tuple[int, bytes]]] = {}
        for at, data in enumerate(values, offset):
            if data[0] != MESSAGE:
                continue
            head = decode_head(data)
            number = at if head.number == NEW else head.number
            if (batch := self._posting.get(number)) is not None:
                if batch.offsets.get(number) == at and batch.place not in batches:
                    batches[batch.place] = list(read(batch.offsets.values()).items())
                continue
            target = self._target_numbers.get(Target(head.topic_id, head.priority))
            if target is not None and self.pending.find(instant(head.due_ms, target), number) == at:
                needed.append((at, data))
        return Rewrite(needed, batches)

    @property
    def has_room(self) -> bool:
        """Whether there can be messages for other topics. Only a new leader forgets old ones."""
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

    def _decide_post(self, request: Post) -> Decision:
        closed = [e.Closed(*place) for place in request.closed]
        again = [e.Scheduled(encode_message(message)) for message in request.again]
        return Decision([*closed, *request.opened, *again])

    def _decide_release(self, request: Release) -> Decision:
        events = self._deciders[type(request.request)](self, request.request).events
        return Decision([*events, e.Released(*request.transaction, request.offset)])

    def _decide_rewrite(self, request: Rewrite) -> Decision:
        events: list[Event] = [e.Scheduled(numbered(data, offset)) for offset, data in request.records]
        for place, records in request.batches.items():
            sizes = {}
            for offset, data in records:
                message = decode_message(data)
                number = offset if message.number == NEW else message.number
                # Its id may belong to another message by now.
                plain = encode_message(message._replace(number=number, id="", cron="", timezone=""))
                events.append(e.Scheduled(plain))
                sizes[number] = len(plain)
            opened = self.batches[place].opened
            events.append(opened._replace(sizes=tuple(map(sizes.__getitem__, opened.numbers))))
        return Decision(events)

    _deciders: ClassVar[Mapping[type, Callable[[ScheduleMachine, Any], Decision]]] = {
        Schedule: _decide_schedule,
        Remove: _decide_remove,
        Post: _decide_post,
        Release: _decide_release,
        Rewrite: _decide_rewrite,
    }

    # --- applying -------------------------------------------------------------------------------------

    def _scheduled(self, event: e.Scheduled) -> None:
        head, offset, size = decode_head(event.data), self.next_offset, len(event.data)
        number = offset if head.number == NEW else head.number
        if (batch := self._posting.get(number)) is not None:
            batch.offsets[number] = offset
            return
        when = instant(head.due_ms, self._target(head))
        if head.number != NEW and (before := self.pending.find(when, number)) is not None:
            self.pending.move(when, number, offset)
            if before == number:
                self.live_bytes += NUMBER_BYTES  # which the first record did not need
            if head.id:
                self._named[head.topic_id + head.id] = _Named(when, number, size)
            return
        if head.id:
            self._name(head.topic_id + head.id, _Named(when, number, size))
            if has_runs(event.data):
                self._with_runs[number] = None
        self.pending.add(when, number, offset)
        self.live_bytes += size

    def _target(self, head: Head) -> int:
        number = self._target_numbers.get((head.topic_id, head.priority))
        if number is None:
            target = Target(head.topic_id, head.priority)
            number = self._target_numbers[target] = len(self.targets)
            self.targets.append(target)
        return number

    def _name(self, name: bytes, named: _Named) -> None:
        if (before := self._named.get(name)) is not None:
            self.pending.pop(before.when, before.number)
            self._forget(before.number, before.size)
        self._named[name] = named
        self._names[named.number] = name

    def _take_all(self, event: e.Removed | e.Opened) -> dict[int, int]:
        """Take messages out, and return their offsets by number. Events at the beginning of the log may be
        about messages that are not there any more.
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
                self._forget(number, size)
        return offsets

    def _forget(self, number: int, size: int) -> None:
        """A message is not pending any more."""
        self.live_bytes -= size
        if (name := self._names.pop(number, None)) is not None:
            del self._named[name]
            self._with_runs.pop(number, None)

    def _removed(self, event: e.Removed) -> None:
        dues = dict(zip(event.numbers, event.due_ms, strict=True))
        names = {number: self._names.get(number, (dues[number], number)) for number in event.numbers}
        for number in self._take_all(event):
            self._recently_removed[names[number]] = None
        while len(self._recently_removed) > REMOVED_MAX:
            del self._recently_removed[next(iter(self._recently_removed))]

    def _opened(self, event: e.Opened) -> None:
        batch = Batch(event, self._take_all(event))
        before = self.batches.get(batch.place)
        if before is not None:  # written again, or posted under another producer id
            assert before.opened.numbers == event.numbers, "one batch is open for each partition"
            batch.offsets.update(before.offsets)
        self.batches[batch.place] = batch
        self._posting |= dict.fromkeys(event.numbers, batch)

    def _closed(self, event: e.Closed) -> None:
        if (batch := self.batches.pop(Place(*event), None)) is not None:
            for number in batch.opened.numbers:
                del self._posting[number]

    def _released(self, event: e.Released) -> None:
        transaction = Transaction(event.producer_id, event.epoch)
        offsets = self.staged.get(transaction, ())
        if offsets and offsets[0] == event.offset:  # else the log begins behind that batch
            del self.staged[transaction][0]
            if not offsets:
                del self.staged[transaction]

    _appliers: ClassVar[Mapping[type, Callable[[ScheduleMachine, Any], None]]] = {
        e.Scheduled: _scheduled,
        e.Removed: _removed,
        e.Opened: _opened,
        e.Closed: _closed,
        e.Released: _released,
    }

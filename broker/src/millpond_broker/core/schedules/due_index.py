"""An index of messages by due time that scales to millions: 16 bytes each, in arrays (rule S2).

A message is identified by an *instant*, an integer that packs its due time and its target, and by a *number*,
the offset at which it was first written. Variables that hold an instant are called `when`. A *target* is a
topic with a priority, which this module knows only by its index in `ScheduleMachine.targets`. A message's
bytes stay in the log; the index holds their current offset.

`core.schedules.machine` owns a `Pending`, from which `schedules.dispatcher` and `schedules.target_writer`
take the due messages.
"""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Container, Iterator, Sequence
from itertools import islice, repeat
from operator import add, attrgetter
from typing import Final, NamedTuple

TARGET_BITS: Final = 20
"""The lowest bits of an instant hold the message's target, which thus needs no memory of its own."""
TARGETS_MAX: Final = 1 << TARGET_BITS
LEAF_MAX: Final = 1024
"""The maximum number of messages in one leaf. An insertion moves half of them on average, in a microsecond.
"""
_SHIFT_MAX: Final = (1 << 32) - 1
"""The largest shift that fits into four bytes. A leaf with a larger one uses eight bytes for each."""


def instant(due_ms: int, target: int) -> int:
    """Pack a due time and a target, which is less than TARGETS_MAX, into the sort key of a message."""
    return due_ms << TARGET_BITS | target


def due_ms_of(when: int) -> int:
    """Return the due time from a sort key that `instant` has packed."""
    return when >> TARGET_BITS


def target_of(when: int) -> int:
    """Return the target's number from a sort key that `instant` has packed."""
    return when & (TARGETS_MAX - 1)


class Entry(NamedTuple):
    """A message in the index: its instant (due time and target), its number, and its current log offset."""

    when: int
    number: int
    offset: int


class _Leaf:
    """A sorted run of messages, in parallel arrays.

    `shifts` holds how far rewriting has moved each message: its offset minus its number. None if all are 0.
    """

    __slots__ = ("numbers", "shifts", "whens")

    def __init__(self, whens: array[int], numbers: array[int], shifts: array[int] | None) -> None:
        self.whens = whens
        self.numbers = numbers
        self.shifts = shifts

    def position(self, when: int, number: int) -> int:
        """Return the index of a message, or the index at which to insert it."""
        at = bisect_left(self.whens, when)
        if at < len(self.whens) and self.whens[at] == when:
            at = bisect_left(self.numbers, number, at, bisect_right(self.whens, when, at))
        return at

    def has(self, at: int, when: int, number: int) -> bool:
        return at < len(self.whens) and self.whens[at] == when and self.numbers[at] == number

    def entry(self, at: int) -> Entry:
        number = self.numbers[at]
        return Entry(self.whens[at], number, number + (0 if self.shifts is None else self.shifts[at]))

    def entries(self, count: int) -> list[Entry]:
        """Return the first `count` entries. The loop runs in C, because a million may be overdue."""
        numbers: Sequence[int] = self.numbers[:count]
        offsets = numbers if self.shifts is None else map(add, numbers, self.shifts)
        return list(map(tuple.__new__, repeat(Entry), zip(self.whens, numbers, offsets, strict=False)))

    def insert(self, at: int, when: int, number: int, shift: int) -> None:
        self.whens.insert(at, when)
        self.numbers.insert(at, number)
        if self.shifts is not None:
            self.shifts.insert(at, 0)
        self.shift(at, shift)

    def shift(self, at: int, shift: int) -> None:
        if self.shifts is None:
            if not shift:
                return
            self.shifts = array("I", bytes(4 * len(self.whens)))
        if shift > _SHIFT_MAX and self.shifts.typecode == "I":
            self.shifts = array("Q", self.shifts)
        self.shifts[at] = shift

    def remove(self, start: int, end: int) -> None:
        for column in (self.whens, self.numbers, self.shifts):
            if column is not None:
                del column[start:end]

    def split(self, at: int) -> _Leaf:
        """Remove the messages from index `at` on, and return them as a new leaf."""
        shifts = None if self.shifts is None else self.shifts[at:]
        rest = _Leaf(self.whens[at:], self.numbers[at:], shifts)
        # Copies, because an array that gets shorter may keep its memory.
        self.whens, self.numbers = self.whens[:at], self.numbers[:at]
        self.shifts = None if self.shifts is None else self.shifts[:at]
        return rest

    @property
    def size_bytes(self) -> int:
        columns = (self.whens, self.numbers, self.shifts)
        return sum(column.__sizeof__() for column in columns if column is not None)


_FIRST: Final = (-1, -1)
"""The start of the first leaf, which sorts before every message."""
_NUMBER: Final = attrgetter("number")


class DueIndex:
    """An index of scheduled messages, sorted by instant (due time and target), then by number."""

    def __init__(self) -> None:
        self._leaves = [_Leaf(array("Q"), array("Q"), None)]
        # Each leaf holds the messages from its own start up to, but excluding, the next leaf's start.
        self._starts: list[tuple[int, int]] = [_FIRST]
        self._size = 0

    def __len__(self) -> int:
        return self._size

    @property
    def size_bytes(self) -> int:
        """The memory that the arrays use."""
        return sum(leaf.size_bytes for leaf in self._leaves)

    def add(self, when: int, number: int, offset: int) -> None:
        """Add a message, which must not be in the index yet."""
        index = bisect_right(self._starts, (when, number)) - 1
        leaf = self._leaves[index]
        # Inlined for speed: a broker that takes over may add a million messages.
        whens = leaf.whens
        at = len(whens)
        if at and (when < whens[-1] or (when == whens[-1] and number <= leaf.numbers[-1])):
            at = bisect_left(whens, when)
            if whens[at] == when:
                at = leaf.position(when, number)
                assert not leaf.has(at, when, number), "a message is added once"
        if leaf.shifts is None and offset == number:
            whens.insert(at, when)
            leaf.numbers.insert(at, number)
        else:
            leaf.insert(at, when, number, offset - number)
        self._size += 1
        if len(whens) > LEAF_MAX:
            is_last = index == len(self._leaves) - 1 and at == LEAF_MAX
            middle = LEAF_MAX if is_last else LEAF_MAX // 2  # keeps leaves full if messages come in order
            rest = leaf.split(middle)
            self._leaves.insert(index + 1, rest)
            self._starts.insert(index + 1, (rest.whens[0], rest.numbers[0]))

    def find(self, when: int, number: int) -> int | None:
        """Return the offset of a message, or None if it is absent."""
        leaf = self._leaves[bisect_right(self._starts, (when, number)) - 1]
        at = leaf.position(when, number)
        return leaf.entry(at).offset if leaf.has(at, when, number) else None

    def move(self, when: int, number: int, offset: int) -> bool:
        """Record a message's new offset. Return whether the message was found."""
        leaf = self._leaves[bisect_right(self._starts, (when, number)) - 1]
        at = leaf.position(when, number)
        if not leaf.has(at, when, number):
            return False
        leaf.shift(at, offset - number)
        return True

    def pop(self, when: int, number: int) -> int | None:
        """Remove a message and return its offset, or None if it is absent."""
        index = bisect_right(self._starts, (when, number)) - 1
        leaf = self._leaves[index]
        at = leaf.position(when, number)
        if not leaf.has(at, when, number):
            return None
        offset = leaf.entry(at).offset
        self._remove(index, at, at + 1)
        return offset

    def first(self) -> int | None:
        """Return the earliest instant, or None if there are no messages."""
        return self._leaves[0].whens[0] if self._size else None

    def head(self, count: int) -> list[Entry]:
        """Return the first `count` messages, or all if there are fewer."""
        found: list[Entry] = []
        for leaf in self._leaves:
            found += leaf.entries(count - len(found))
            if len(found) == count:
                break
        return found

    def matching(self, targets: Container[int], count: int) -> list[Entry]:
        """Return up to `count` messages for these targets."""
        matches = (
            leaf.entry(at)
            for leaf in self._leaves
            for at, when in enumerate(leaf.whens)
            if target_of(when) in targets
        )
        return list(islice(matches, count))

    def entries_from(self, when: int, number: int, targets: Container[int]) -> Iterator[Entry]:
        """Yield, in order, the messages for these targets from (`when`, `number`) on. The index must not
        change meanwhile.
        """
        index = bisect_right(self._starts, (when, number)) - 1
        start = self._leaves[index].position(when, number)
        for leaf in self._leaves[index:]:
            for at, its in enumerate(leaf.whens[start:], start):
                if target_of(its) in targets:
                    yield leaf.entry(at)
            start = 0

    def latest(self, targets: Container[int], numbers: range, count: int) -> list[Entry]:
        """Return up to `count` messages for these targets within `numbers`, the highest number first."""
        found: list[Entry] = []
        highest = [(max(leaf.numbers), at) for at, leaf in enumerate(self._leaves) if leaf.numbers]
        for number, index in sorted(highest, reverse=True):
            if number < (found[-1].number if len(found) == count else numbers.start):
                break
            leaf = self._leaves[index]
            if min(leaf.numbers) < numbers.stop:
                entries = (leaf.entry(at) for at, its in enumerate(leaf.numbers) if its in numbers)
                found += [entry for entry in entries if target_of(entry.when) in targets]
                found = heapq.nlargest(count, found, key=_NUMBER)
        return found

    def take(self, count: int, before: int) -> _Leaf | None:
        """Remove and return up to `count` of the first messages whose instants are below `before`.

        Takes from the first leaf only, so more such messages may remain. Returns None if there are none.
        """
        leaf = self._leaves[0]
        end = min(count, bisect_left(leaf.whens, before))
        if not end:
            return None
        rest = leaf.split(end)
        self._size -= end
        if rest.whens or len(self._leaves) == 1:
            self._leaves[0] = rest
        else:
            del self._leaves[0], self._starts[0]
            self._starts[0] = _FIRST
        return leaf

    def put(self, leaf: _Leaf) -> None:
        """Add a leaf of messages that `take` has removed from another index."""
        last = self._leaves[-1]
        if last.whens and (last.whens[-1], last.numbers[-1]) < (leaf.whens[0], leaf.numbers[0]):
            self._leaves.append(leaf)
            self._starts.append((leaf.whens[0], leaf.numbers[0]))
            self._size += len(leaf.whens)
        else:
            for at in range(len(leaf.whens)):
                self.add(*leaf.entry(at))

    def pop_head(self, keys: Sequence[tuple[int, int]]) -> list[int] | None:
        """If `keys`, as pairs of instant and number, are exactly the first messages, remove them and return
        their offsets. Otherwise change nothing, and return None.
        """
        head = self.head(len(keys))
        if [entry[:2] for entry in head] != keys:
            return None
        left = len(keys)
        while left:
            size = min(left, len(self._leaves[0].whens))
            self._remove(0, 0, size)
            left -= size
        return [entry.offset for entry in head]

    def _remove(self, index: int, start: int, end: int) -> None:
        leaf = self._leaves[index]
        leaf.remove(start, end)
        self._size -= end - start
        if not leaf.whens and len(self._leaves) > 1:
            del self._leaves[index], self._starts[index]
            self._starts[0] = _FIRST


class TargetBacklog(NamedTuple):
    """A target's backlog: how many messages are due, the earliest due time, and how many are set aside."""

    due: int
    first_ms: int | None
    aside: int


class Pending:
    """All scheduled messages of a coordinator that wait to be produced.

    Each message is in exactly one index:

        later   it is not marked as due yet
        due     its time has come
        held    it is due, but held back because its partition is slow to take an earlier batch
        aside   it is due, but set aside because its topic rejects it

    All but `later` exist once for each target. So a target that cannot accept its messages blocks no other
    target, and a message that is held back or set aside does not block the due ones.
    """

    def __init__(self) -> None:
        self.later: Final = DueIndex()
        self._due: dict[int, DueIndex] = {}
        self._held: dict[int, DueIndex] = {}
        self._aside: dict[int, DueIndex] = {}
        self.counts: Final[Counter[int]] = Counter()
        """The number of messages, by target."""

    def __len__(self) -> int:
        return len(self.later) + sum(
            map(len, (*self._due.values(), *self._held.values(), *self._aside.values()))
        )

    @property
    def size_bytes(self) -> int:
        """The memory that the arrays use."""
        indexes = (self.later, *self._due.values(), *self._held.values(), *self._aside.values())
        return sum(due_index.size_bytes for due_index in indexes)

    def _indexes_for(self, target: int) -> Iterator[DueIndex]:
        """Yield the indexes that may hold messages for a target."""
        for indexes in (self._due, self._held, self._aside):
            if (due_index := indexes.get(target)) is not None:
                yield due_index
        yield self.later

    def _drop_empty_indexes(self, target: int) -> None:
        """Drop the target's empty indexes, and its count if that is 0."""
        for indexes in (self._due, self._held, self._aside):
            if target in indexes and not indexes[target]:
                del indexes[target]
        if not self.counts[target]:
            del self.counts[target]

    def add(self, when: int, number: int, offset: int) -> None:
        """Add a message, which must not be in the index yet."""
        self.later.add(when, number, offset)
        self.counts[target_of(when)] += 1

    def find(self, when: int, number: int) -> int | None:
        """Return the offset of a message, or None if it is absent."""
        target = target_of(when)
        for indexes in (self._due, self._held, self._aside):
            if (due_index := indexes.get(target)) is not None:
                offset = due_index.find(when, number)
                if offset is not None:
                    return offset
        return self.later.find(when, number)

    def move(self, when: int, number: int, offset: int) -> bool:
        """Record a message's new offset. Return whether the message was found."""
        return any(due_index.move(when, number, offset) for due_index in self._indexes_for(target_of(when)))

    def pop(self, when: int, number: int) -> int | None:
        """Remove a message and return its offset, or None if it is absent."""
        return self.pop_all([(when, number)])[0]

    def pop_all(self, keys: Sequence[tuple[int, int]]) -> list[int | None]:
        """Like `pop`, for several messages of one target. Fastest if they are the target's next ones."""
        target = target_of(keys[0][0])
        found: Sequence[int | None] | None = None
        for due_index in (self._due.get(target), self.later):  # they are in `later` while a new leader loads
            found = due_index.pop_head(keys) if found is None and due_index is not None else found
        if found is None:
            found = [self._pop(target, when, number) for when, number in keys]
        self.counts[target] -= len(found) - found.count(None)
        self._drop_empty_indexes(target)
        return list(found)

    def _pop(self, target: int, when: int, number: int) -> int | None:
        found = (due_index.pop(when, number) for due_index in self._indexes_for(target))
        return next((offset for offset in found if offset is not None), None)

    def mark_due(self, now_ms: int, count: int) -> int:
        """Mark up to `count` messages whose time has come as due, and return how many.

        They stay due even if the clock goes back.
        """
        ripe = self.later.take(count, instant(now_ms + 1, 0))
        if ripe is None:
            return 0
        targets = dict.fromkeys(map(target_of, ripe.whens))
        if len(targets) == 1:
            self._due.setdefault(next(iter(targets)), DueIndex()).put(ripe)
        else:
            for entry in ripe.entries(len(ripe.whens)):
                self._due.setdefault(target_of(entry.when), DueIndex()).add(*entry)
        return len(ripe.whens)

    def targets(self) -> list[int]:
        """Return the targets that have messages due, held back or set aside."""
        return list(self._due | self._held | self._aside)

    def due(self, target: int, count: int) -> list[Entry]:
        """Return up to `count` of the target's due messages, in order."""
        due_index = self._due.get(target)
        return [] if due_index is None else due_index.head(count)

    @property
    def backlog(self) -> int:
        """The number of due messages, summed over all targets."""
        return sum(map(len, self._due.values()))

    def backlog_of(self, target: int) -> TargetBacklog:
        """Return the target's backlog."""
        due = [its[target] for its in (self._due, self._held) if target in its]
        aside = self._aside.get(target)
        first = min((when for each in due if (when := each.first()) is not None), default=None)
        return TargetBacklog(
            sum(map(len, due)), None if first is None else due_ms_of(first), len(aside or ())
        )

    def entries_for_targets(self, targets: Collection[int], count: int) -> list[Entry]:
        """Return up to `count` messages for any of these targets, the due ones first."""
        count = min(count, sum(self.counts[target] for target in targets))
        due = (
            due_index
            for target in targets
            for due_index in self._indexes_for(target)
            if due_index is not self.later
        )
        found = sorted(entry for due_index in due for entry in due_index.head(count))[:count]
        if len(found) < count:
            found += self.later.matching(targets, count - len(found))
        return found

    def entries_from(self, when: int, number: int, targets: Collection[int], count: int) -> list[Entry]:
        """Return up to `count` messages for any of these targets, in order, from (`when`, `number`) on."""
        count = min(count, sum(self.counts[target] for target in targets))
        due = [
            its[target] for its in (self._due, self._held, self._aside) for target in its if target in targets
        ]
        runs = (due_index.entries_from(when, number, targets) for due_index in (*due, self.later))
        return list(islice(heapq.merge(*runs), count))

    def latest(self, targets: Collection[int], numbers: range, count: int) -> list[Entry]:
        """As `DueIndex.latest`, in all indexes."""
        indexes = {due_index for target in targets for due_index in self._indexes_for(target)}
        found = (entry for due_index in indexes for entry in due_index.latest(targets, numbers, count))
        return heapq.nlargest(count, found, key=_NUMBER)

    # --- messages that are not taken ------------------------------------------------------------------

    def set_aside(self, entry: Entry) -> None:
        """Set aside a due message that its target rejects, so that later messages can proceed."""
        self._move_due(entry, self._aside)

    def hold_back(self, entry: Entry) -> None:
        """Let a due message wait for its partition, so that those for other partitions can proceed."""
        self._move_due(entry, self._held)

    def release_held(self, target: int) -> None:
        """Make the target's messages that were held back due again.

        The due messages are added to the held ones. They are usually later, and then move as whole leaves.
        """
        if (held := self._held.pop(target, None)) is not None:
            due, self._due[target] = self._due.get(target), held
            while due and (leaf := due.take(LEAF_MAX, 1 << 64)) is not None:
                held.put(leaf)

    def _move_due(self, entry: Entry, to: dict[int, DueIndex]) -> None:
        target = target_of(entry.when)
        offset = self._due[target].pop(entry.when, entry.number)
        assert offset is not None, "it is due"
        to.setdefault(target, DueIndex()).add(entry.when, entry.number, offset)
        self._drop_empty_indexes(target)

    def is_set_aside(self, entry: Entry) -> bool:
        """Whether a message was set aside because its target does not accept it."""
        aside = self._aside.get(target_of(entry.when))
        return aside is not None and aside.find(entry.when, entry.number) is not None

    def retry_set_aside(self, target: int) -> None:
        """Make the target's messages that were set aside due again."""
        if (aside := self._aside.pop(target, None)) is not None:
            due = self._due.setdefault(target, DueIndex())
            for entry in aside.head(len(aside)):
                due.add(*entry)

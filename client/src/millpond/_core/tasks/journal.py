"""The journal of a job with steps: their outcomes, and the signals that the job has got.

It is a row of keys, called slots, each of which is written only if it is absent. So a step costs one write,
and all writers agree on one order. Applying the slots in that order decides each race: the first outcome of a
name counts, and so does the first of a signal and its timeout.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final, Literal, TypeAlias

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from millpond._core.tasks.call import NULL, VALUE_BYTES_MAX, Call, encode
from millpond._core.tasks.ids import STATE_PARTITIONS, placed
from millpond._core.tasks.port import Port, Put, Stored

STEPS_MAX: Final = 10_000
"""The most steps of a job, and the most signals."""
JOURNAL_BYTES_MAX: Final = 64 << 20
KEPT_MS: Final = 400 * 86_400_000
"""How long the slots of an unfinished job last. A pass renews them when half of that is over."""
READ_SLOTS: Final = (4, 1000)
"""How many slots the first read asks for, and the most that a later one does."""

Kind: TypeAlias = Literal["step", "sleep", "signal", "jobs"]


class Raised(Struct, frozen=True, omit_defaults=True):
    """An exception. `classes` has the module and the name of its class, and of each base. `members` are
    those of a group.
    """

    type: str
    message: str
    traceback: str = ""
    classes: tuple[tuple[str, str], ...] = ()
    args: Raw = NULL
    attributes: Raw = NULL
    members: tuple[Raised, ...] = ()


class Entry(Struct, frozen=True, omit_defaults=True):
    """One fact about the step `name`.

    `done`, `failed` and `timed_out` are outcomes. `waiting` is the start of a wait, and `tried` a failure
    that does not bind later passes. `child` is the end of the job `index`, and `drop` raises the generation
    `index`. `sent` is a signal for the generation `index`, and `ended` says that all jobs of the batch
    `name` have ended.
    """

    name: str
    state: Literal["done", "failed", "timed_out", "waiting", "tried", "child", "drop", "sent", "ended"]
    at_ms: int
    kind: Kind = "step"
    started_ms: int = 0
    until_ms: int | None = None
    value: Raw = NULL
    error: Raised | None = None
    batch: str = ""
    index: int = 0
    task: str = ""

    @property
    def is_outcome(self) -> bool:
        return self.state in ("done", "failed", "timed_out")


class Slot(Struct, frozen=True, omit_defaults=True):
    """The value of one key. A slot without entries only ends the pass of an earlier worker."""

    entries: tuple[Entry, ...]
    until_ms: int
    writer: str = ""
    """The pass that has written it; empty for a signal."""
    attempt: int = 0
    message: str = ""
    """Without entries: the key of the message whose earlier deliveries it ends."""


class Overtaken(Exception):
    """Another pass has written the journal meanwhile, or the job is over."""


_decode: Final = json.Decoder(Slot).decode


def digest_of(*parts: object) -> str:
    """Return 32 hexadecimal digits that follow from these values. They name stored things."""
    return hashlib.blake2b(encode(parts), digest_size=16).hexdigest()


def run_of(call: Call) -> str:
    """Return what all messages of a job share, and a later job with the same id does not."""
    return digest_of(call.id, call.enqueued_ms)


def slot_key(run: str, number: int) -> str:
    """Return the key of a slot. All of a job share a partition, so one batch reads or renews them."""
    return placed(f"step:{run}:{number}:", int(run[:8], 16) % STATE_PARTITIONS, prefix="")


async def read_slots(port: Port, run: str, start: int) -> list[tuple[Slot, Stored]]:
    """Return the slots from the number `start` on."""
    found, count = list[tuple[Slot, Stored]](), READ_SLOTS[0]
    while True:
        first = start + len(found)
        for stored in await port.get([slot_key(run, number) for number in range(first, first + count)]):
            if stored.value is None:
                return found
            found.append((_decode(stored.value), stored))
        count = min(4 * count, READ_SLOTS[1])


class Journal:
    """What this process knows of one job's journal."""

    def __init__(self, call: Call) -> None:
        self.run = run_of(call)
        self._due_ms = call.due_ms or 0
        self.steps: dict[str, Entry] = {}
        """The latest fact of each step, in the order of their first ones."""
        self.signals: dict[str, Entry] = {}
        self.children: dict[str, dict[int, Entry]] = {}
        self.ended: set[str] = set()
        self.generation = 0
        self.dropped = ""
        """The step from which the job was last retried."""
        self.advanced_at = 0
        """The attempt that has stored the latest result."""
        self.size_bytes = 0
        self.slots: list[tuple[Slot, int]] = []
        """Each with its version."""
        self.seen_ms = 0
        """A time up to which all slots are known."""

    async def read(self, port: Port, *, may_not_lose: str = "") -> Journal:
        """Catch up. `may_not_lose` names a pass, for which another's slot raises Overtaken."""
        now_ms = port.now_ms()
        for slot, stored in await read_slots(port, self.run, len(self.slots)):
            self._apply(slot, stored, may_not_lose)
        self.seen_ms = now_ms
        return self

    async def append(self, port: Port, entries: Sequence[Entry], writer: str = "", attempt: int = 0) -> None:
        """Store the entries that still change anything. It can be repeated. A pass may get Overtaken."""
        left = list(entries)
        while left := [each for each in left if self.takes(each)]:
            count = size_bytes = 0
            for each in left:
                size_bytes += len(encode(each))
                if count and size_bytes > VALUE_BYTES_MAX:
                    break
                count += 1
            slot = Slot(tuple(left[:count]), max(port.now_ms(), self._due_ms) + KEPT_MS, writer, attempt)
            if await self._write(port, slot, may_not_lose=writer):
                del left[:count]

    async def fence(self, port: Port, writer: str, message: str) -> None:
        """Take the next slot, so that a pass which has lost its lease cannot store anything more."""
        while not await self._write(
            port, Slot((), port.now_ms() + KEPT_MS, writer, 0, message), may_not_lose=""
        ):
            await self.read(port)

    async def _write(self, port: Port, slot: Slot, *, may_not_lose: str) -> bool:
        value, now_ms = encode(slot), port.now_ms()
        key = slot_key(self.run, len(self.slots))
        (stored,) = await port.put([Put(key, value, 0, slot.until_ms - now_ms)])
        assert stored.value is not None, "it was written, or was there"
        self._apply(slot if stored.value == value else _decode(stored.value), stored, may_not_lose)
        self.seen_ms = now_ms if stored.value == value else self.seen_ms
        return stored.value == value

    async def keep(self, port: Port, ttl_ms: int, *, unless_ms: tuple[float, float]) -> None:
        """Let the slots last for this long, except those whose time left is between these two."""
        now_ms = port.now_ms()
        writes = [
            Put(slot_key(self.run, number), encode(replace(slot, until_ms=now_ms + ttl_ms)), version, ttl_ms)
            for number, (slot, version) in enumerate(self.slots)
            if not unless_ms[0] <= slot.until_ms - now_ms <= unless_ms[1]
        ]
        for start in range(0, len(writes), READ_SLOTS[1]):
            await port.put(writes[start : start + READ_SLOTS[1]])

    def takes(self, entry: Entry) -> bool:
        """Whether an entry would count."""
        known = self.steps.get(entry.name)
        match entry.state:
            case "drop":
                return entry.index == self.generation and (known is not None or entry.name in self.signals)
            case "ended":
                return entry.name not in self.ended
            case "sent":
                is_open = entry.name not in self.signals and (known is None or known.state != "timed_out")
                return is_open and entry.index == self.generation
            case "child":
                return entry.index not in self.children.get(entry.name, ())
            case "waiting":
                return known is None or known.state == "tried"
            case "timed_out" if entry.name in self.signals:
                return False
        return known is None or not (known.is_outcome or known == entry)

    def _apply(self, slot: Slot, stored: Stored, may_not_lose: str) -> None:
        self.slots.append((slot, stored.version))
        self.size_bytes += len(stored.value or b"")
        for entry in filter(self.takes, slot.entries):
            match entry.state:
                case "drop":
                    self._drop(entry.name)
                case "ended":
                    self.ended.add(entry.name)
                case "sent":
                    self.signals[entry.name] = entry
                case "child":
                    self.children.setdefault(entry.name, {})[entry.index] = entry
                case _:
                    self.steps[entry.name] = entry
                    self.advanced_at = slot.attempt if entry.state == "done" else self.advanced_at
        if may_not_lose and slot.writer not in ("", may_not_lose):
            raise Overtaken

    def _drop(self, first: str) -> None:
        names = list(self.steps) if first in self.steps else [first]  # a signal that no step has taken
        for name in names[names.index(first) :]:
            for facts in (self.steps, self.signals, self.children):
                facts.pop(name, None)
        self.generation, self.dropped = self.generation + 1, first

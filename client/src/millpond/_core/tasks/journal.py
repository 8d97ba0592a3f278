"""The journal of a job with steps: their outcomes, and the signals that the job has got.

The job's owner stores it as a row of slots, each with some entries. Applying the entries in that order gives
every reader the same state: the first outcome of a name counts.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import Final, Literal, TypeAlias

from msgspec import Raw, Struct, json

from millpond._core.tasks.call import NULL, VALUE_BYTES_MAX, Call, encode
from millpond.wire.errors import InvalidRequest

STEPS_MAX: Final = 10_000
"""The most steps of a job, and the most signals."""
JOURNAL_BYTES_MAX: Final = 64 << 20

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
    `index`. `sent` is a signal. Only released SDKs store `ended`.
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
    is_released: bool = False
    """For a timeout: a released pass has gone on from it, so it counts even if the owner has a signal."""

    @property
    def is_outcome(self) -> bool:
        return self.state in ("done", "failed", "timed_out")


_decode_slot: Final = json.Decoder(list[Entry]).decode


def journal_too_large() -> InvalidRequest:
    """Return the error of a job whose steps have reached their bound."""
    return InvalidRequest(
        reason=f"the steps of a job can store {JOURNAL_BYTES_MAX >> 20} MiB in all; store references"
    )


def late_signal(name: str, why: str = "its wait has timed out") -> InvalidRequest:
    """Return the error of a signal that no step can take any more."""
    return InvalidRequest(reason=f"the signal {name!r} comes too late: {why}")


def digest_of(*parts: object) -> str:
    """Return 32 hexadecimal digits that follow from these values. They name stored things."""
    return hashlib.blake2b(encode(parts), digest_size=16).hexdigest()


def run_of(call: Call) -> str:
    """Return what all messages of a job share, and a later job with the same id does not."""
    return digest_of(call.id, call.enqueued_ms)


def first_slot_of(entries: Sequence[Entry]) -> Sequence[Entry]:
    """Return as many of the first entries as fit one slot."""
    size_bytes = 0
    for count, entry in enumerate(entries):
        size_bytes += len(encode(entry))
        if count and size_bytes > VALUE_BYTES_MAX:
            return entries[:count]
    return entries


class Journal:
    """What this process knows of one job's journal."""

    def __init__(self, call: Call) -> None:
        self.run = run_of(call)
        self.steps: dict[str, Entry] = {}
        """The latest fact of each step, in the order of their first ones."""
        self.signals: dict[str, Entry] = {}
        self.children: dict[str, dict[int, Entry]] = {}
        self.generation = 0
        self.dropped = ""
        """The step from which the job was last retried."""
        self.dropped_ms = 0
        self.slots = 0
        """How many slots are applied."""

    def apply_slots(self, slots: Iterable[Raw]) -> None:
        """Apply the next slots."""
        for slot in slots:
            self.slots += 1
            for entry in _decode_slot(slot):
                self.apply(entry)

    def takes(self, entry: Entry) -> bool:
        """Whether an entry would count."""
        known = self.steps.get(entry.name)
        match entry.state:
            case "drop":
                return entry.index >= self.generation
            case "sent":
                return entry.name not in self.signals and (known is None or known.state != "timed_out")
            case "child":
                return entry.index not in self.children.get(entry.name, ())
            case "waiting":
                return known is None or known.state == "tried"
            case "timed_out" if entry.name in self.signals and not entry.is_released:
                return False
        return known is None or not (known.is_outcome or known == entry)

    def apply(self, entry: Entry) -> None:
        """Apply an entry, if it counts."""
        if not self.takes(entry):
            return
        match entry.state:
            case "drop":
                for name in self.names_from(entry.name):
                    for facts in (self.steps, self.signals, self.children):
                        facts.pop(name, None)
                self.generation = entry.index + 1
                self.dropped = entry.name
                self.dropped_ms = entry.at_ms
            case "sent":
                self.signals[entry.name] = entry
            case "child":
                self.children.setdefault(entry.name, {})[entry.index] = entry
            case "timed_out":
                self.signals.pop(entry.name, None)
                self.steps[entry.name] = entry
            case _:
                self.steps[entry.name] = entry

    def names_from(self, first: str) -> list[str]:
        """Return the name of a step and of all later ones, or else that of a signal without a step."""
        names = list(self.steps) if first in self.steps else [first]
        return names[names.index(first) :]

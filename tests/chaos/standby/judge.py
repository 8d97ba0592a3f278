"""Holds the notes of a shop's programs against what its last cluster has."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from tests.chaos.standby.programs import STEPS, Note


def acknowledged(notes: Sequence[Note], kind: str, before: float) -> list[Note]:
    """Return the notes of the writes of one kind that were acknowledged before a time."""
    return [it for it in notes if it.what == "acknowledged" and it.name.startswith(kind) and it.at < before]


def wrong_writes(notes: Sequence[Note], kind: str, found: Collection[str], moment: float) -> Iterator[str]:
    """`found` names each write of this kind as often as the cluster has it."""
    times = Counter(found)
    yield from (f"{it.name} is lost" for it in acknowledged(notes, kind, moment) if not times[it.name])
    yield from (f"{name} is there {count} times" for name, count in times.items() if count > 1)
    yield from (
        f"{it.name} was refused, but is there" for it in notes if it.what == "refused" and times[it.name]
    )


def wrong_after_loss(notes: Sequence[Note], moment: float) -> Iterator[str]:
    """Work may be done again, unless it was stored or committed before the moment."""
    stored = set()
    read = set()
    committed: set[str] = set()
    for it in notes:
        if it.what == "stored" and it.at < moment:
            stored.add((it.name, it.detail))
        elif it.what == "committed" and it.at < moment:
            committed = set(read)
        elif it.what == "ran" and (it.name, it.detail) in stored:
            yield f"{it.name}: the stored step {it.detail} ran again"
        elif it.what == "read":
            read.add(it.name)
            if it.name in committed:
                yield f"{it.name} was committed, and read again"
    if not (stored and committed):
        yield "the run proves nothing: the moment has no stored step, or no commit"


def done_again(notes: Sequence[Note], what: str) -> list[str]:
    """Name the steps that "ran", or the events that were "read", more than once."""
    times = Counter(f"{it.name} {it.detail}".strip() for it in notes if it.what == what)
    return [name for name, count in times.items() if count > 1]


def skipped_steps(notes: Sequence[Note], orders: Collection[str]) -> Iterator[str]:
    ran = {(it.name, it.detail) for it in notes if it.what == "ran"}
    yield from (
        f"{order} has ended without {step}" for order in orders for step in STEPS if (order, step) not in ran
    )

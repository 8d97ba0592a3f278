"""Holds a plan: its steps, what it leaves alone, and the metadata as they will be after those steps.

The `planning*` modules fill it, and `cli/commands/apply.py` shows it and carries it out.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from millpond.cli.definitions.nodes import Mistake, Place, reason_of
from millpond.cli.definitions.reading import Given
from millpond.cli.definitions.state import State
from millpond.client import Client
from millpond.wire.errors import InvalidConfig, MillpondError
from millpond_broker.core.metadata.image import MetadataImage

Send = Callable[[Client], Awaitable[object]]


@dataclass(frozen=True, kw_only=True)
class Allowed:
    """What a plan may do beyond creating and changing: the flags of `millpond apply`."""

    prune: bool = False
    delete: bool = False
    reorder_keys: bool = False


class Change(NamedTuple):
    """One line of a plan.

    The action `keep` is for something that the cluster has and the file lacks. `details` then names the flag
    that would remove it.
    """

    action: Literal["create", "change", "remove", "delete", "keep"]
    kind: str
    name: str
    details: tuple[str, ...] = ()
    lowers: tuple[str, ...] = ()
    """The settings whose change would make the cluster drop data sooner."""


class Step(NamedTuple):
    """One call to the cluster."""

    place: Place
    changes: Sequence[Change]
    send: Send


class Plan:
    """The steps that make a cluster match a file. It may be carried out only if there are no mistakes."""

    def __init__(self, state: State, allowed: Allowed) -> None:
        self.before: Final = state
        self.allowed: Final = allowed
        self.image = state.image
        self.steps: list[Step] = []
        self.kept: list[Change] = []
        self.mistakes: list[Mistake] = []

    @contextmanager
    def at(self, place: Place, given: Mapping[str, Given] | None = None) -> Iterator[None]:
        """Record an error of the block as a mistake at `place`, or at the setting that the error names."""
        try:
            yield
        except MillpondError as error:
            if isinstance(error, InvalidConfig) and given and error.key in given:
                place = given[error.key].place
            self.mistakes.append(Mistake(place, reason_of(error, place)))

    def add(
        self, place: Place, changes: Sequence[Change], tried: tuple[MetadataImage, object], send: Send
    ) -> None:
        """Add a step. `tried` is what the brokers' handler has returned for the step's command. Its first
        item is the metadata after the step.
        """
        self.image = tried[0]
        self.steps.append(Step(place, changes, send))

    def removes(self, kind: str, name: str, *, has_data: bool = False) -> bool:
        """Whether to remove something that the cluster has and the file lacks. If not, add it to `kept`."""
        if self.allowed.delete if has_data else self.allowed.prune:
            return True
        self.kept.append(Change("keep", kind, name, ("--delete" if has_data else "--prune",)))
        return False

    def wanted(
        self, name: str, now: Mapping[str, str], given: Mapping[str, Given], usual: Mapping[str, str]
    ) -> dict[str, str]:
        """Return the settings that a topic, queue or quota is to have.

        A setting that the file lacks keeps its value from `now`, or with `--prune` gets its value from
        `usual`. A setting whose environment variable is not set also keeps its value.
        """
        found: dict[str, str | None] = {**now}
        for key in sorted({*now, *usual} - {*given}):
            if now.get(key) != usual.get(key) and self.removes("setting", f"{key} of {name}"):
                found[key] = usual.get(key)
        found |= {key: each.text for key, each in given.items() if not each.missing}
        return {key: text for key, text in found.items() if text is not None}


def difference(now: Mapping[str, str], wanted: Mapping[str, str]) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the settings to set, and the keys to reset."""
    put = {key: text for key, text in wanted.items() if now.get(key) != text}
    return put, tuple(key for key in now if key not in wanted)


def details_of(
    now: Mapping[str, str] | None, wanted: Mapping[str, str], show: Callable[[str, str | None], object]
) -> tuple[str, ...]:
    """Describe each setting that changes. `now` is None for something new."""
    if now is None:
        return tuple(f"{key}: {show(key, text)}" for key, text in sorted(wanted.items()))
    keys = (key for key in sorted({*now, *wanted}) if now.get(key) != wanted.get(key))
    return tuple(f"{key}: {show(key, now.get(key))} -> {show(key, wanted.get(key))}" for key in keys)

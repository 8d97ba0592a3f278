"""The results that `apply` returns for commands: applied, or refused.

They are plain values, so that they can be stored in the image and returned to retries.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from millpond.wire.errors import ERRORS, ErrorCode, MillpondError, Outcome

Fact = str | int | None

_FACT_CHARACTERS_MAX: Final = 256
"""The limit for texts in stored results, because they are part of the replicated state."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The result of a refused command, which changed nothing: an error code and that error's fields.

    Both are stored in the image, and so must be equal in every version. The error's `message` is not stored.
    A new refusal therefore has only names and numbers as facts, and keeps its words in that message.
    """

    code: ErrorCode
    facts: tuple[tuple[str, Fact], ...]

    @classmethod
    def of(cls, error: MillpondError) -> Refused:
        """Convert an error to a result that can be stored."""
        return cls(error.code, tuple((name, _storable_fact(value)) for name, value in error.facts().items()))

    @property
    def error(self) -> MillpondError:
        """The error to raise. It is created each time, because an exception remembers where it was raised."""
        facts: dict[str, Fact | Outcome] = dict(self.facts)
        if "outcome" in facts:  # an enum, which was stored as its text
            facts["outcome"] = Outcome(str(facts["outcome"]))
        return ERRORS[self.code](**facts)


def _storable_fact(value: object) -> Fact:
    if value is None or type(value) is int:
        return value
    return str(value)[:_FACT_CHARACTERS_MAX]


@dataclass(frozen=True, slots=True)
class RefusedItem:
    """An item of a command that was refused. The other items were applied."""

    position: int
    """The index of the item in the command."""
    refused: Refused


Value = int | bytes | None | tuple[RefusedItem, ...]


@dataclass(frozen=True, slots=True)
class Applied:
    """The command was applied.

    `value` depends on the command: the cluster id for InitCluster, the broker epoch for RegisterBroker, the
    controller epoch for ClaimController, the first id for AllocateProducerIds, the refused items for commands
    with several items, and None for others.
    """

    value: Value = None


CommandResult = Applied | Refused

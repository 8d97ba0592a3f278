"""The outcomes of a proposed metadata command, as a `metadata.log.MetadataLog` returns them.

An outcome says whether the command reached the log. What applying it returned is a result: see `results`.
"""

from __future__ import annotations

from dataclasses import dataclass

from millpond_broker.core.metadata.apply import CommandResult


@dataclass(frozen=True, slots=True)
class Ok:
    """The command was committed at `index` and applied here. The result may be a refusal."""

    index: int
    result: CommandResult


@dataclass(frozen=True, slots=True)
class NotApplied:
    """The command was not committed and never will be, so it can be proposed again."""

    reason: str
    is_duplicate: bool = False
    """The command registers a broker, and another process is running as that broker (rule 83)."""


@dataclass(frozen=True, slots=True)
class Unknown:
    """The command may have been applied, or may yet be. A retry with the same `sequence` is applied once."""

    reason: str
    sequence: int = 0


ProposeOutcome = Ok | NotApplied | Unknown

"""Offsets that a member of a group commits together, and the callers that wait for them.

`member` keeps them until they are answered. `millpond.group_consumer` times its automatic commits with
`seconds_to_commit`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from millpond.wire.errors import MillpondError

if TYPE_CHECKING:
    from millpond._core.consumer.member import CommitCallback, Partition, Position

BEAT_SECONDS: Final = 0.5
"""Automatic commits are sent at multiples of this on the wall clock. The commits of many members then arrive
together, which saves their coordinator half of the work.
"""


def seconds_to_commit(interval: float, wall: float) -> float:
    """Return the seconds from the wall-clock time `wall` until the next automatic commit.

    That is `interval`, shortened to end at a multiple of BEAT_SECONDS. A short interval stays as it is.
    """
    if interval < 2 * BEAT_SECONDS:
        return interval
    return interval - (wall + interval) % BEAT_SECONDS


@dataclass(slots=True)
class Commits:
    """The offsets of one commit request, and the callbacks that wait for its result."""

    offsets: dict[Partition, Position] = field(default_factory=dict)
    waiting: list[tuple[frozenset[Partition], CommitCallback]] = field(default_factory=list)
    """Each caller's callback, with the partitions that the caller has committed."""
    may_wait: bool = True
    """Whether the coordinator may delay the commit. It may only if that holds for every merged commit."""

    def __bool__(self) -> bool:
        return bool(self.offsets or self.waiting)

    def fail(self, error: MillpondError) -> None:
        """Report to every waiting caller that nothing was committed."""
        for _, on_result in self.waiting:
            on_result(error)


def together(*commits: Commits) -> Commits:
    """Merge commits into one. Later offsets replace earlier ones."""
    merged = Commits(may_wait=all(commit.may_wait for commit in commits))
    for commit in commits:
        merged.offsets |= commit.offsets
        merged.waiting += commit.waiting
    return merged

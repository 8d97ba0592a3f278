"""How long the broker pauses before it tries a failed operation again.

A module that retries declares one `Backoff` for each operation, as a constant `*_BACKOFF` whose docstring
gives the reason for its values. The module counts its retries and does the waiting, so a back-off has no
state. It has no jitter either: the same failures always give the same pauses.

Time-outs, and the periods of work that repeats without a failure, are plain numbers.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Backoff:
    """The pauses before the retries of one operation, in seconds."""

    pauses_s: tuple[float, ...]
    """The pause before the first retry, before the second, and so on. The last pause repeats."""

    def __post_init__(self) -> None:
        assert self.pauses_s, "there is a first pause"
        assert self.first_s > 0, "a retry without a pause would spin"
        assert list(self.pauses_s) == sorted(self.pauses_s), "pauses never shrink"

    @classmethod
    def fixed(cls, pause_s: float) -> Backoff:
        """The same pause before every retry. Read it with `fixed_s`."""
        return cls((pause_s,))

    @classmethod
    def doubling(cls, first_s: float, longest_s: float) -> Backoff:
        """Pauses that double from `first_s` until they reach `longest_s`. Read them with `pause_s`."""
        assert 0 < first_s <= longest_s, "doubling reaches the longest pause"
        pauses_s = [first_s]
        while pauses_s[-1] < longest_s:
            pauses_s.append(min(2 * pauses_s[-1], longest_s))
        return cls(tuple(pauses_s))

    @classmethod
    def between(cls, first_s: float, longest_s: float) -> Backoff:
        """The bounds of a pause that depends on a duration, such as an age. Apply them with `clamp_s`."""
        return cls((first_s, longest_s))

    @property
    def first_s(self) -> float:
        """The first pause, which is the shortest."""
        return self.pauses_s[0]

    @property
    def longest_s(self) -> float:
        """The last pause, which repeats."""
        return self.pauses_s[-1]

    @property
    def fixed_s(self) -> float:
        """The only pause of a fixed back-off, for a caller that does not count its retries."""
        assert len(self.pauses_s) == 1, "pauses that grow need a count of retries"
        return self.pauses_s[0]

    def pause_s(self, retries: int) -> float:
        """Return the pause before the next retry, after that many retries since the last success."""
        assert retries >= 0, "retries are counted from 0"
        return self.pauses_s[min(retries, len(self.pauses_s) - 1)]

    def clamp_s(self, wanted_s: float) -> float:
        """Return `wanted_s`, but at least the first pause and at most the longest."""
        return min(max(wanted_s, self.first_s), self.longest_s)

"""Decides from which priority the next messages are taken: a smooth weighted round robin."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

STARVATION_SECONDS: Final = 30.0
"""A priority that has waited this long for a turn is *overdue*, and goes next whatever its weight. At most
every other turn is given in this way: with long jobs all priorities are always overdue, and the weights must
still count.
"""


class Turns:
    """Alternates between priorities evenly, in proportion to their weights."""

    def __init__(self, weights: Mapping[str, float]) -> None:
        """`weights` must list the most urgent priority first, which wins ties."""
        self.weights = weights
        self._credits = dict.fromkeys(weights, 0.0)
        self._since: dict[str, float] = {}
        """Since when each priority that has messages waits for a turn."""
        self._was_overdue = False

    def take(self, available: Mapping[str, int], count: int, now: float) -> list[str]:
        """Return the priorities of the next messages, up to `count`, given how many each has `available`."""
        left = {name: available[name] for name in self.weights if available.get(name)}
        turns: list[str] = []
        self._since = since = {name: self._since.get(name, now) for name in left}
        while len(left) > 1 and len(turns) < count:
            chosen = min(left, key=since.__getitem__)
            self._was_overdue = now - since[chosen] >= STARVATION_SECONDS and not self._was_overdue
            if not self._was_overdue:
                for name in left:
                    self._credits[name] += self.weights[name]
                chosen = max(left, key=self._credits.__getitem__)
                self._credits[chosen] -= sum(self.weights[name] for name in left)
            since[chosen] = now
            turns.append(chosen)
            left[chosen] -= 1
            if not left[chosen]:
                del left[chosen]
        for name, rest in left.items():
            if len(turns) < count:
                turns += [name] * min(rest, count - len(turns))
                since[name] = now
        return turns

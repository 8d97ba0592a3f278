"""Which priorities a worker takes messages from, and in which proportions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from millpond.wire.companions import PRIORITIES, WEIGHTS
from millpond.wire.errors import InvalidConfig

Priorities: TypeAlias = str | Iterable[str] | Mapping[str, float]
"""One name, several, or names with their weights."""


def weights_of(priorities: Priorities | None) -> dict[str, float]:
    """The weights of the priorities to take from, the most urgent first. Raises InvalidConfig."""
    if priorities is None:
        return dict(WEIGHTS)
    if isinstance(priorities, Mapping):
        given: dict[Any, Any] = dict(priorities)
    else:
        given = {
            name: WEIGHTS.get(name, 0)
            for name in ([priorities] if isinstance(priorities, str) else priorities)
        }
    for name, weight in given.items():
        if name not in PRIORITIES:
            raise InvalidConfig(key="priorities", reason=f"{name!r} is not one of {', '.join(PRIORITIES)}")
        if not weight > 0:
            raise InvalidConfig(
                key="priorities", reason=f"the weight of {name} must be greater than 0, not {weight}"
            )
    if not given:
        raise InvalidConfig(key="priorities", reason="must not be empty")
    return {name: given[name] for name in PRIORITIES if name in given}


class Turns:
    """Alternates between priorities evenly, in proportion to their weights."""

    def __init__(self, weights: Mapping[str, float]) -> None:
        """`weights` must list the most urgent priority first, which wins ties."""
        self.weights = weights
        self._credits = dict.fromkeys(weights, 0.0)

    def take(self, available: Mapping[str, int], count: int) -> list[str]:
        """Return the priorities of the next messages, up to `count`, given how many each has `available`."""
        left = {name: available[name] for name in self.weights if available.get(name)}
        turns: list[str] = []
        while len(left) > 1 and len(turns) < count:
            for name in left:
                self._credits[name] += self.weights[name]
            chosen = max(left, key=self._credits.__getitem__)
            self._credits[chosen] -= sum(self.weights[name] for name in left)
            turns.append(chosen)
            left[chosen] -= 1
            if not left[chosen]:
                del left[chosen]
        for name, rest in left.items():
            turns += [name] * min(rest, count - len(turns))
        return turns

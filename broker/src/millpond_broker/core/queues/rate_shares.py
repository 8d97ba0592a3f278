"""How a coordinator divides a queue's rate among brokers that lead different priorities (rule Q13).

Nothing is stored: brokers keep asking, and a share that is not renewed ends. `queues/rates.py` asks, and
`queues/coordinator.py` answers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

WHOLE: Final = 1_000_000
"""Shares, needs and weights are in millionths."""
SHARE_SECONDS: Final = 5.0
"""How long a share lasts."""


class AskShare(NamedTuple):
    """A broker's request: how much of the rate each of its priorities could use, and their weights."""

    group: str
    topic_id: str
    broker: int
    needs: tuple[int, ...]
    weights: tuple[int, ...]


class Share(NamedTuple):
    """The part of the rate that a broker may use, in place of its earlier one."""

    parts: int


class _Held(NamedTuple):
    """A broker's latest request, the share that it got, and when that share ends."""

    request: AskShare
    parts: int
    until: float


class _Claim(NamedTuple):
    """What one priority on one broker could use."""

    need: int
    weight: int
    broker: int


class RateShares:
    """The shares of one coordinator's queues. The shares of one queue never add up to more than WHOLE."""

    def __init__(self) -> None:
        self._held: dict[tuple[str, str], dict[int, _Held]] = {}
        """The shares by group and topic id, and then by broker."""

    def ask(self, request: AskShare, now: float) -> Share:
        """Give a broker its fair share, but no more than the other brokers' current shares leave."""
        queue = request.group, request.topic_id
        others = {
            broker: held
            for broker, held in self._held.get(queue, {}).items()
            if held.until > now and broker != request.broker
        }
        requests = {broker: held.request for broker, held in others.items()}
        requests[request.broker] = request
        fair_parts = _divided(requests)[request.broker]
        free_parts = WHOLE - sum(held.parts for held in others.values())
        parts = min(fair_parts, free_parts)
        self._held[queue] = others | {request.broker: _Held(request, parts, now + SHARE_SECONDS)}
        return Share(parts)

    def forget_idle(self, now: float) -> None:
        """Drop the queues whose shares have all ended."""
        self._held = {
            queue: shares
            for queue, shares in self._held.items()
            if any(held.until > now for held in shares.values())
        }


def _divided(requests: Mapping[int, AskShare]) -> dict[int, int]:
    """Return each broker's fair share of the whole, by the weights of its priorities.

    What a priority does not need goes to the other priorities. What none needs goes to all brokers alike.
    """
    claims = [
        _Claim(need, weight, broker)
        for broker, request in requests.items()
        for need, weight in zip(request.needs, request.weights, strict=True)
    ]
    shares = dict.fromkeys(requests, 0)
    parts_left = WHOLE
    weight_left = sum(claim.weight for claim in claims)
    # The most modest claims come first, so that what they leave is divided among the later ones.
    for need, weight, broker in sorted(claims, key=lambda claim: claim.need / claim.weight):
        parts = min(need, parts_left * weight // weight_left)
        shares[broker] += parts
        parts_left -= parts
        weight_left -= weight
    return {broker: parts + parts_left // len(shares) for broker, parts in shares.items()}

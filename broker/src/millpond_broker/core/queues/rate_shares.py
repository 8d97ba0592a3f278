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


class RateShares:
    """The shares of one coordinator's queues. The shares of one queue never add up to more than WHOLE."""

    def __init__(self) -> None:
        self._held: dict[tuple[str, str], dict[int, _Held]] = {}
        """The shares by group and topic id, and then by broker."""

    def ask(self, request: AskShare, now: float) -> Share:
        """Give a broker its fair share, but no more than the other brokers' current shares leave."""
        before = self._held.get(request[:2], {})
        held = {broker: it for broker, it in before.items() if it.until > now and broker != request.broker}
        due = _divided({broker: it.request for broker, it in held.items()} | {request.broker: request})
        parts = min(due[request.broker], WHOLE - sum(it.parts for it in held.values()))
        self._held[request[:2]] = held | {request.broker: _Held(request, parts, now + SHARE_SECONDS)}
        return Share(parts)

    def forget_idle(self, now: float) -> None:
        """Drop the queues whose shares have all ended."""
        self._held = {key: of for key, of in self._held.items() if any(it.until > now for it in of.values())}


def _divided(requests: Mapping[int, AskShare]) -> dict[int, int]:
    """Return each broker's fair share of the whole, by the weights of its priorities.

    What a priority does not need goes to the other priorities. What none needs goes to all brokers alike.
    """
    claims = [
        (need, weight, broker)
        for broker, request in requests.items()
        for need, weight in zip(request.needs, request.weights, strict=True)
    ]
    due = dict.fromkeys(requests, 0)
    left = WHOLE
    weights = sum(claim[1] for claim in claims)
    for need, weight, broker in sorted(claims, key=lambda claim: claim[0] / claim[1]):
        parts = min(need, left * weight // weights)
        due[broker] += parts
        left = left - parts
        weights = weights - weight
    return {broker: parts + left // len(due) for broker, parts in due.items()}

"""Finds the connected clients that subscribe to a topic, with the QoS and options for each.

`session_pool` keeps the routes up to date. It and `catching_up` look up each message's topic.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

from millpond_gateway.mqtt.routing.trees import FilterTree
from millpond_gateway.mqtt.sessions.stored import HeldSubscription

C = TypeVar("C")

TOPICS_MAX: Final = 20_000
"""The size of the cache of each topic's subscribers."""


class Route(NamedTuple, Generic[C]):
    """The delivery options for one client and topic, merged from all its matching subscriptions."""

    client: C
    qos: int
    """The highest QoS of those subscriptions. [MQTT-3.3.4-2]"""
    retain_as_published: bool
    subscription_ids: tuple[int, ...]
    since: tuple[int, ...]
    """For each partition, the first offset that the client may get."""
    is_plain: bool = False
    """Whether the client can be sent the same bytes as other clients, for a message with QoS 0. That needs a
    route without subscription ids and without the option No Local.
    """
    own: Route[C] | None = None
    """The route for messages that this client has published itself. None if it does not get those, because
    all its matching subscriptions have No Local. [MQTT-3.8.3-3]
    """


class Routes(Generic[C]):
    """The ordinary subscriptions of connected clients, with a cache of each topic's routes."""

    def __init__(self) -> None:
        self._tree: FilterTree[C, HeldSubscription] = FilterTree()
        self._known: dict[str, Sequence[Route[C]]] = {}

    def add(self, client: C, held: HeldSubscription) -> None:
        """Add a subscription, or replace the one with the same filter."""
        self._tree.put(held.subscription.filter, client, held)
        self._known.clear()

    def replace(self, client: C, held: HeldSubscription) -> None:
        """Replace the subscription with the same filter, if there is one."""
        if self._tree.has(held.subscription.filter, client):
            self.add(client, held)

    def remove(self, client: C, topic_filter: str) -> None:
        """Remove a subscription, if it exists."""
        self._tree.remove(topic_filter, client)
        self._known.clear()

    def for_topic(self, topic: str) -> Sequence[Route[C]]:
        """Return a route for each client that subscribes to this topic."""
        found = self._known.get(topic)
        if found is None:
            matching: dict[C, list[HeldSubscription]] = {}
            for client, held in self._tree.match(topic):
                matching.setdefault(client, []).append(held)
            found = [_route_for(client, held) for client, held in matching.items()]
            if len(self._known) >= TOPICS_MAX:
                self._known.clear()
            self._known[topic] = found
        return found


def _route_for(client: C, held: Sequence[HeldSubscription]) -> Route[C]:
    together = _merge_subscriptions(client, held)
    others = [each for each in held if not each.subscription.no_local]
    if len(others) == len(held):
        return together._replace(own=together, is_plain=not together.subscription_ids)
    return together._replace(own=_merge_subscriptions(client, others)) if others else together


def _merge_subscriptions(client: C, held: Sequence[HeldSubscription]) -> Route[C]:
    return Route(
        client,
        max(each.subscription.qos for each in held),
        any(each.subscription.retain_as_published for each in held),
        tuple(each.identifier for each in held if each.identifier),
        _lowest_offsets(each.since for each in held),
    )


def _lowest_offsets(sinces: Iterable[tuple[int, ...]]) -> tuple[int, ...]:
    """Return the lowest offset for each partition. If a subscription has no offset for a partition, the
    result has none either, which means from offset 0.
    """
    return tuple(map(min, zip(*sinces, strict=False)))

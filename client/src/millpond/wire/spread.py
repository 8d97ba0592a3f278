"""Spreads replicas, or leaderships, evenly over brokers: first within each topic, then in total.

A broker uses one core, so a topic scales only if it is spread itself. Even totals do not ensure that.

Both steps pass one unit of load from the fullest broker to a broker that has at least two fewer. If it cannot
be passed directly, it travels along a chain of brokers, which changes only the counts of the first and the
last. Each chain lowers the sum of the squared counts, so the process ends, and a second run finds no chain.

`millpond cluster rebalance` and the controller's balancer share this module, so neither undoes the other's
choice of leaders.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from millpond.wire.records.record import TopicPartition


class Handover(NamedTuple):
    """A partition's replica or leadership passes from broker `old` to broker `new`."""

    key: TopicPartition
    old: int
    new: int


Chain = tuple[Handover, ...]
_Links = Callable[[int], Iterator[Chain]]
"""Yields the chains by which a broker can pass load to its neighbors."""


class Spread:
    """Counts what each broker holds of each topic, and finds the handovers that even it out.

    `takers(key, holder)` returns the brokers that could take a partition from its holder.
    """

    def __init__(
        self, brokers: Iterable[int], takers: Callable[[TopicPartition, int], Iterable[int]]
    ) -> None:
        self._brokers = sorted(brokers)
        self._takers = takers
        self._totals = Counter[int]()
        self._counts = defaultdict[str, Counter[int]](Counter)
        self._held = defaultdict[tuple[str, int], OrderedDict[TopicPartition, None]](OrderedDict)
        """The partitions of each topic and broker, in the order in which they are offered to others."""

    def add(self, key: TopicPartition, broker: int) -> None:
        """Count a partition for a broker."""
        self._held[key.topic, broker][key] = None
        self._counts[key.topic][broker] += 1
        self._totals[broker] += 1

    def remove(self, key: TopicPartition, broker: int) -> None:
        """Stop counting a partition for a broker."""
        del self._held[key.topic, broker][key]
        self._counts[key.topic][broker] -= 1
        self._totals[broker] -= 1

    def load(self, topic: str, broker: int) -> tuple[int, int, int]:
        """Return the key that sorts brokers by their share of a topic, and then by their totals."""
        return self._counts[topic][broker], self._totals[broker], broker

    def even_out(self, topics: Iterable[str]) -> Iterator[Chain]:
        """Yield chains of handovers within these topics, until no chain is an improvement.

        Each chain is already counted. The caller applies it before taking the next, and may stop after any.
        """
        turns = deque(topic for topic in topics if topic in self._counts)
        for topic in turns:
            if max(self._counts[topic].values()) > 1:
                yield from self._level(self._counts[topic], partial(self._links_in_topic, topic))
        yield from self._level(self._totals, partial(self._links_keeping_topics_even, turns))

    def _level(self, counts: Counter[int], links: _Links) -> Iterator[Chain]:
        """Yield chains until no broker can pass load to one whose count is at least two lower."""
        givers = set(self._brokers)
        while givers:
            fullest = max(givers, key=lambda broker: (counts[broker], self._totals[broker], broker))
            taker_count_max = counts[fullest] - 2
            if all(counts[broker] > taker_count_max for broker in givers):
                return
            reached = {fullest}
            for chain in self._chains_from(fullest, links):
                if counts[chain[-1].new] <= taker_count_max:
                    for key, old, new in chain:
                        self.remove(key, old)
                        self.add(key, new)
                    yield chain
                    break
                reached.add(chain[-1].new)
            else:
                givers -= reached  # they are even among themselves, and can pass nothing to the others

    def _chains_from(self, start: int, links: _Links) -> Iterator[Chain]:
        """Yield a shortest chain to each broker that can be reached.

        Two handovers of one partition could together put its replicas on too few racks. A shortest chain has
        no such pair, because the first giver could then hand over to the second taker directly.
        """
        reached = {start}
        queue = deque[tuple[int, Chain]]([(start, ())])
        while queue:
            broker, chain = queue.popleft()
            for link in links(broker):
                taker = link[-1].new
                if taker not in reached:
                    reached.add(taker)
                    queue.append((taker, chain + link))
                    yield chain + link
                    if len(reached) == len(self._brokers):
                        return

    def _links_in_topic(self, topic: str, holder: int) -> Iterator[Chain]:
        """Yield one handover for each broker that can take a partition of this topic from `holder`."""
        offered = set[int]()
        held = self._held[topic, holder]
        for _ in range(len(held)):
            key = next(iter(held))
            held.move_to_end(key)  # the next search continues after this partition, instead of starting over
            if takers := set(self._takers(key, holder)) - offered:
                offered |= takers
                for taker in sorted(takers, key=partial(self.load, topic)):
                    yield (Handover(key, holder, taker),)

    def _links_keeping_topics_even(self, turns: deque[str], holder: int) -> Iterator[Chain]:
        """Yield the chains within one topic that end at a broker with less of that topic than `holder`."""
        for _ in range(len(turns)):
            turns.rotate(-1)  # the next search continues after this topic, instead of starting over
            topic = turns[-1]
            counts = self._counts[topic]
            if counts[holder] and any(counts[broker] < counts[holder] for broker in self._brokers):
                for chain in self._chains_from(holder, partial(self._links_in_topic, topic)):
                    if counts[chain[-1].new] < counts[holder]:
                        yield chain


def with_leader(replicas: Iterable[int], leader: int) -> list[int]:
    """Return the replicas with `leader` first, which makes it the preferred leader."""
    return [leader, *(broker for broker in replicas if broker != leader)]

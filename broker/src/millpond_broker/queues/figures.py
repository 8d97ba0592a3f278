"""Counts the messages of all queues in the partitions that this broker leads, for overviews and autoscalers.

The result is this broker's share, and the client adds up the shares of all brokers. `rpc/activity.py` asks
for the counts, and `serving/activity.py` for the totals.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from millpond.wire.activity import bucket_names
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.demand import DemandShare
from millpond.wire.errors import MillpondError
from millpond_broker.core.activity.history import Series
from millpond_broker.core.activity.outcomes import TaskOutcomes
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.administration import Description, describe
from millpond_broker.core.queues.demand import share_of
from millpond_broker.core.queues.settings import is_dead_letter_topic, queue_topic
from millpond_broker.queues.counters import WAITS_MS
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.metrics import Name, record_time_ms
from millpond_broker.replication.lag import hidden_offset_counter, preload_for_lag
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import Clock

READ_SECONDS: Final = 1.0
"""How long a coordinator may take to send a queue's state. After one timeout, a count asks no others."""
TURN_PLACES: Final = 100
"""A count yields to the event loop once for about this many partitions of queues."""

_WAIT_BUCKETS: Final = bucket_names("wait_ms", WAITS_MS)


@dataclass(slots=True)
class QueueFigures:
    """One broker's share of a queue's figures."""

    ready: int = 0
    unjudged: int = 0
    leased: int = 0
    waiting: int = 0
    blocked_keys: int = 0
    dead: int = 0
    """The messages that have died, less the letters that were redriven or finished since. The first are
    counted in the queue's topics and the second in its dead-letter topic, so one broker's share can be
    negative.
    """
    dead_max: int = 0
    """An upper bound for the sum of `dead`. It is needed because `dead` also counts deleted letters."""
    has_deleted_letters: bool = False
    workers: int = 0
    processes: set[str] = field(default_factory=set)
    oldest_ms: int = 0
    full: int = 0
    """How many partitions lease nothing new, because too many messages are open (rule Q13)."""
    reasons: Counter[str] = field(default_factory=Counter)
    demand: DemandShare = field(default_factory=DemandShare)
    attempts: list[TaskOutcomes] = field(default_factory=list)
    """The latest attempts in each partition."""


class _Described(NamedTuple):
    """A queue in one partition. Without a dispatcher, this stays true while `stamp` stays the same."""

    stamp: tuple[object, ...]
    description: Description
    oldest_at_ms: int | None
    """The timestamp of the oldest unsettled message; None if there is none."""
    demand: DemandShare | None
    """None: it was not asked for."""


class QueueCensus:
    """Counts all queues. Those without workers are read from their coordinators only after a change."""

    def __init__(self, partitions: ReplicaManager, dispatchers: Dispatchers, clock: Clock) -> None:
        self._partitions = partitions
        self._dispatchers = dispatchers
        self._clock = clock
        self._known: dict[tuple[str, bytes, int], _Described] = {}

    async def count(
        self, image: MetadataImage, is_wanted: Callable[[str, str], bool], *, with_demand: bool = False
    ) -> tuple[dict[Name, QueueFigures], bool]:
        """Return the figures of the wanted queues by topic and group, and whether all could be read."""
        by_queue: dict[Name, QueueFigures] = {}
        places = set()
        is_complete = True
        may_ask = True
        for partition in list(self._partitions):
            if partition.leader is None:
                continue
            for group, main in _queues_in(image, partition.topic_id).items():
                places.add((group, *partition.key))
                if not is_wanted(main.name, group):
                    continue
                try:
                    described = await self._describe(
                        group, partition, main, may_ask=may_ask, with_demand=with_demand
                    )
                except (MillpondError, TimeoutError) as error:
                    is_complete = False
                    if isinstance(error, TimeoutError):
                        may_ask = False
                    continue
                figures = by_queue.setdefault((main.name, group), QueueFigures())
                if counters := self._dispatchers.counters.get((group, *partition.key)):
                    figures.attempts.append(counters.attempts)
                if described is None:
                    figures.demand = figures.demand.plus(DemandShare(partitions=1))
                else:
                    is_letters_topic = is_dead_letter_topic(image, partition.topic_id)
                    is_own_topic = main.topic_id == partition.topic_id
                    self._add(figures, described, is_letters_topic and not is_own_topic)
                    if is_letters_topic and is_own_topic and not described.description.has_begun:
                        # The letters become ready for this queue when its first worker comes.
                        unread = DemandShare(free=described.description.dead_here)
                        figures.demand = figures.demand.plus(unread)
                if len(places) % TURN_PLACES == 0:
                    await asyncio.sleep(0)
        self._known = {place: known for place, known in self._known.items() if place in places}
        return by_queue, is_complete

    async def _describe(
        self, group: str, partition: Partition, main: TopicImage, *, may_ask: bool, with_demand: bool
    ) -> _Described | None:
        """Describe a queue in a partition; None if nothing was ever written there and no dispatcher runs.

        Raises TimeoutError if the state has to be read from its coordinator, but `may_ask` is False.
        """
        place = (group, *partition.key)
        bounds = partition.stable_bounds()
        table = self._dispatchers.running(*place)
        known = self._known.get(place)
        counters = self._dispatchers.counters.get(place)
        stamp: tuple[object, ...] = ()
        if table is None:
            if not bounds.high_watermark:
                return None
            # A queue that was deleted and created again may have equal settings, but `main.queues` is then
            # another object. The stamp keeps that object alive, so that its id is not reused.
            stamp = partition.leader, bounds, counters and counters.runs, id(main.queues), main.queues
            if known is not None and known.stamp == stamp:
                changes_with_time = known.description.waiting  # such messages become ready
                lacks_demand = with_demand and known.demand is None
                if not changes_with_time and not lacks_demand:
                    return known
            if not may_ask:
                raise TimeoutError
            async with asyncio.timeout(READ_SECONDS):
                table = await self._dispatchers.view(*place)
        now_ms = self._clock.now_ms()
        description = describe(table, now_ms, count_hidden=hidden_offset_counter(partition))
        demand = share_of(table, description, now_ms) if with_demand else None
        if known is not None and known.description.oldest_offset == description.oldest_offset:
            oldest_at_ms = known.oldest_at_ms
        elif description.oldest_offset is None:
            oldest_at_ms = None
        else:
            timeout_s = READ_SECONDS if may_ask else 0
            async with asyncio.timeout(timeout_s):
                await preload_for_lag(partition, description.oldest_offset)
            oldest_at_ms = record_time_ms(partition, description.oldest_offset, now_ms)
        described = _Described(stamp, description, oldest_at_ms, demand)
        self._known[place] = described
        return described

    def _add(self, figures: QueueFigures, described: _Described, are_letters: bool) -> None:
        """Add one partition to a queue's figures. `are_letters`: it has the queue's dead letters."""
        counts = described.description
        figures.ready += counts.ready
        figures.unjudged += counts.unjudged
        figures.leased += counts.leased
        figures.waiting += counts.waiting
        figures.blocked_keys += counts.blocked_keys
        if are_letters:
            # A letter that was redriven counts as ready, leased or waiting, and so no longer as dead.
            redriven = counts.ready + counts.leased + counts.waiting
            figures.dead -= counts.finished + redriven
            figures.dead_max += counts.dead_here - redriven
            figures.has_deleted_letters |= counts.is_trimmed
        else:
            figures.dead += counts.dead
            figures.dead_max += counts.dead_here
        figures.workers = max(figures.workers, len(counts.workers))
        figures.processes.update(worker.terms.process for worker in counts.workers if worker.terms.process)
        figures.full += counts.is_full
        figures.reasons.update(counts.reasons)
        if described.demand is not None:
            figures.demand = figures.demand.plus(described.demand)
        if described.oldest_at_ms is not None:
            figures.oldest_ms = max(figures.oldest_ms, self._clock.now_ms() - described.oldest_at_ms)

    def totals(self, image: MetadataImage) -> Iterator[tuple[Series, float]]:
        """Yield what each partition adds to the totals of its queue, since this broker started."""
        for (group, topic_id, _), counted in self._dispatchers.counters.items():
            main = _main_topic(image, topic_id)
            if main is None:
                continue
            yield Series(main.name, group, "failed"), counted.redelivered + counted.dead.total()
            # In a dead-letter topic, a redrive also settles all earlier letters, which nobody has handled.
            if not is_dead_letter_topic(image, topic_id):
                yield Series(main.name, group, "settled"), counted.settled
                yield Series(main.name, group, "waits"), sum(counted.waits)
                yield Series(main.name, group, "wait_ms"), counted.waited_ms
                for name, count in zip(_WAIT_BUCKETS, counted.waits, strict=True):
                    if count:
                        yield Series(main.name, group, name), count


def _queues_in(image: MetadataImage, topic_id: bytes) -> dict[str, TopicImage]:
    """Return the groups that have messages in a topic, each with the topic that has its queue.

    A topic of dead letters has those of its owner's queues, and may have queues of its own.
    """
    owners = (image.topics.get(topic_id), _main_topic(image, topic_id))
    return {group: owner for owner in owners if owner is not None for group in owner.queues}


def _main_topic(image: MetadataImage, topic_id: bytes) -> TopicImage | None:
    """Return the topic whose queues have messages in this one: itself, or the owner of a companion."""
    if is_dead_letter_topic(image, topic_id):
        topic_id = image.topic_ids[image.topics[topic_id].name.removesuffix(DEAD_LETTERS)]
    return queue_topic(image, topic_id, "")

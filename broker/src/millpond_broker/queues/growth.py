"""Rejects more partitions for a topic that has keyed records (rule 82), or while a queue with an order has
messages to settle (rule Q7).

New partitions would get later messages of the same keys, which could overtake the earlier ones. Only the
leader of a partition knows its end, and whether a worker asks for an order, so each leader is asked.

The broker that gets the request to grow a topic calls `Growth.check`. `service.py` passes on the questions of
other brokers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError
from millpond.wire.jobs import is_queue_of_app
from millpond_broker.core.cluster.companions import companions_of, owner_of
from millpond_broker.core.coordination import EventCodec
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.metadata.key_writers import may_have_hashed_keys
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.metadata.topics import check_may_grow
from millpond_broker.core.queues.administration import describe
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.peers.control_messages import Coordinate, Coordinated, Reply
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.replication.keyed_records import KeySearch
from millpond_broker.replication.lag import hidden_offset_counter
from millpond_broker.replication.replica_manager import ReplicaManager

FOR_LEADER: Final = ""
"""As the group of a `Coordinate`, this marks a question to a partition's leader. No group has this name."""
AT_ONCE: Final = 16
"""How many partitions are asked about at a time."""


class _Count(NamedTuple):
    """Asks a partition's leader for a `_Counted` of one queue."""

    group: str
    topic_id: str
    partition: int


class _Counted(NamedTuple):
    unsettled: int
    is_in_order: bool


class _Search(NamedTuple):
    """Asks a partition's leader for a `_Searched`."""

    topic_id: str
    partition: int


class _Searched(NamedTuple):
    has_keys: bool


_Question = Callable[[str, int], _Count | _Search]
_CODEC: Final = EventCodec({"count": _Count, "counted": _Counted, "search": _Search, "searched": _Searched})


class Growth:
    """Checks a topic's queues and keys before it grows, and answers the other brokers that do."""

    def __init__(
        self,
        metadata: Metadata,
        partitions: ReplicaManager,
        dispatchers: Dispatchers,
        others: OtherBrokers,
        broker_id: int,
    ) -> None:
        self._metadata = metadata
        self._partitions = partitions
        self._dispatchers = dispatchers
        self._others = others
        self._broker_id = broker_id
        self._search = KeySearch()

    async def check(self, name: str, partitions: int, key_hash: str | None, *, reorders_keys: bool) -> None:
        """Check that a topic may have this many partitions, and this hash if one is given.

        Raises InvalidRequest if later messages could overtake earlier ones, and a retriable error if a leader
        cannot tell.
        """
        image = self._metadata.image
        topic = image.topics.get(image.topic_ids.get(name, b""))
        if topic is None:
            return
        may_change_hash = topic.config.key_index != "true"  # otherwise no option helps
        is_rehashed = (
            may_change_hash and key_hash not in (None, topic.config.key_hash) and may_have_hashed_keys(topic)
        )
        # The topic's priority topics grow with it, but dead-letter topics keep their partitions (rule Q8).
        priority_topics = [
            other for other in companions_of(image, topic) if not other.name.endswith(DEAD_LETTERS)
        ]
        places = [
            (growing, number)
            for growing in (topic, *priority_topics)
            if len(growing.partitions) < partitions or (is_rehashed and len(growing.partitions) > 1)
            for number in range(len(growing.partitions))
        ]
        with_queues = topic if name.endswith(DEAD_LETTERS) else owner_of(image, topic)
        for group in with_queues.queues:
            answers = await self._ask_all(partial(_Count, group), places)
            count = sum(answer.unsettled for answer in answers)
            if count and any(answer.is_in_order for answer in answers):
                raise InvalidRequest(
                    reason=f"the queue {group!r} keeps an order and has not settled {count} messages of"
                    f" {name!r}, which later ones in other partitions would overtake; alter it when"
                    " the queue is empty, or give up the order first"
                )
        # A standby follows its source, and the keys of a task queue only identify jobs.
        if reorders_keys or not places or image.role.is_read_only or is_queue_of_app(name):
            return
        if len(topic.partitions) < partitions:
            check_may_grow(topic)  # no option helps a compacted topic
        if any(answer.has_keys for answer in await self._ask_all(_Search, places)):
            change = f"--config key_hash={key_hash}" if is_rehashed else f"--partitions {partitions}"
            raise InvalidRequest(
                reason=f"{name!r} has keyed records. Most keys would move to other partitions, and their"
                " new records could be read before their old ones. Create a new topic; or, to give up that"
                f" order: millpond topic alter {name} {change} --reorder-keys"
                " (`millpond apply` has the same option, and the API has `reorder_keys`)"
            )

    async def count_unsettled(self, topic: TopicImage, group: str) -> int:
        """Count a queue's messages that are ready, leased or waiting, in one topic. Raises BrokerNotReady."""
        places = [(topic, number) for number in range(len(topic.partitions))]
        return sum(answer.unsettled for answer in await self._ask_all(partial(_Count, group), places))

    async def has_keys(self, topic: TopicImage) -> bool:
        """Whether a topic has keyed records. Raises BrokerNotReady."""
        places = [(topic, number) for number in range(len(topic.partitions))]
        return any(answer.has_keys for answer in await self._ask_all(_Search, places))

    async def is_in_order(self, topic: TopicImage, group: str) -> bool:
        """Whether a queue's settings or workers ask for an order. Raises BrokerNotReady."""
        (answer,) = await self._ask_all(partial(_Count, group), [(topic, 0)])  # workers are in all partitions
        return bool(answer.is_in_order)

    async def _ask_all(self, question: _Question, places: Sequence[tuple[TopicImage, int]]) -> list[Any]:
        """Ask the leaders of these partitions, AT_ONCE at a time. Raises the first error."""
        answers = []
        for at in range(0, len(places), AT_ONCE):
            asking = (self._ask(question, *place) for place in places[at : at + AT_ONCE])
            for answer in await asyncio.gather(*asking, return_exceptions=True):
                if isinstance(answer, BaseException):
                    raise answer
                answers.append(answer)
        return answers

    async def _ask(self, question: _Question, topic: TopicImage, number: int) -> object:
        request = question(topic.topic_id.hex(), number)
        leader = topic.partitions[number].leader
        if leader is None:
            raise BrokerNotReady(reason=f"{topic.name}-{number} has no leader that could check its order")
        if leader == self._broker_id:
            return await self._respond(request)
        return _CODEC.decode(await self._others.ask(leader, Coordinate(FOR_LEADER, _CODEC.encode(request))))

    async def _respond(self, request: _Count | _Search) -> _Counted | _Searched:
        if isinstance(request, _Count):
            return await self._count(request)
        try:
            partition = self._partitions.find(bytes.fromhex(request.topic_id), request.partition)
        except MillpondError as error:  # the metadata of either broker may be behind
            raise BrokerNotReady(reason=f"the topic cannot be searched for keys now: {error}") from None
        return _Searched(await self._search.has_keys(partition))

    async def _count(self, request: _Count) -> _Counted:
        place = bytes.fromhex(request.topic_id), request.partition
        try:
            table = await self._dispatchers.view(request.group, *place)
            # After a change of leader, a worker that has not come back yet may ask for an order (rule Q3).
            awaits_workers = table.awaits_earlier_workers
            is_order_unknown = awaits_workers and not table.is_in_order
            if is_order_unknown:
                self._dispatchers.of(request.group, *place)  # starts a dispatcher, which ends that wait
            counts = describe(
                table, 0, None, count_hidden=hidden_offset_counter(self._partitions.find(*place))
            )
        except (MillpondError, TimeoutError) as error:  # the metadata of either broker may be behind
            raise BrokerNotReady(reason=f"a queue of the topic cannot be counted now: {error}") from None
        if is_order_unknown:
            raise BrokerNotReady(reason="a queue's new leader waits for its workers, which may keep an order")
        return _Counted(counts.ready + counts.leased + counts.waiting, table.is_in_order)

    async def answer(self, question: Coordinate) -> Reply:
        """Respond to a question about a partition that this broker leads."""
        try:
            request = _CODEC.decode(question.request)
            assert isinstance(request, _Count | _Search), "there are two kinds of requests"
            return Coordinated(_CODEC.encode(await self._respond(request)))
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))

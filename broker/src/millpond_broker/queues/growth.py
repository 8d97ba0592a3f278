"""Refuses more partitions for a topic while a queue with an order has messages to settle (rule Q7).

New partitions would get later messages of the same keys, which could overtake the unsettled ones. Only the
leader of a partition knows its end, and whether a worker asks for an order, so each leader is asked.

The broker that gets the request to grow a topic calls `Growth.check`. `service.py` passes on the questions of
other brokers.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError
from millpond_broker.core.cluster.companions import companions_of, owner_of
from millpond_broker.core.coordination import EventCodec
from millpond_broker.core.metadata.commands import HOLDERS_LEVEL
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.queues.administration import describe
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.peers.control_messages import Coordinate, Coordinated, Reply
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.queues.dispatcher import Dispatchers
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


_CODEC: Final = EventCodec({"count": _Count, "counted": _Counted})


class Growth:
    """Checks a topic's queues before it grows, and answers the other brokers that do."""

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

    async def check(self, name: str, partitions: int) -> None:
        """Check that a topic may grow to this many partitions.

        Raises InvalidRequest if later messages could overtake earlier ones, and a retriable error if a leader
        cannot tell.
        """
        image = self._metadata.image
        topic = image.topics.get(image.topic_ids.get(name, b""))
        if topic is None or image.feature_level < HOLDERS_LEVEL:
            return
        places = [
            (tier, number)
            for tier in (topic, *companions_of(image, topic))
            if len(tier.partitions) < partitions and (tier is topic or not tier.name.endswith(DEAD_LETTERS))
            for number in range(len(tier.partitions))
        ]
        for group in (topic if name.endswith(DEAD_LETTERS) else owner_of(image, topic)).queues:
            found: list[_Counted] = []
            for at in range(0, len(places), AT_ONCE):
                asking = (self._ask(group, *place) for place in places[at : at + AT_ONCE])
                for each in await asyncio.gather(*asking, return_exceptions=True):
                    if isinstance(each, BaseException):
                        raise each
                    found.append(each)
            if any(each.is_in_order for each in found) and (count := sum(each.unsettled for each in found)):
                raise InvalidRequest(
                    reason=f"the queue {group!r} keeps an order and has not settled {count} messages of"
                    f" {name!r}, which later ones in new partitions would overtake; add partitions when"
                    " it is empty, or give up the order first"
                )

    async def _ask(self, group: str, topic: TopicImage, number: int) -> _Counted:
        request = _Count(group, topic.topic_id.hex(), number)
        leader = topic.partitions[number].leader
        if leader is None:
            raise BrokerNotReady(reason=f"{topic.name}-{number} has no leader that could count its queues")
        if leader == self._broker_id:
            return await self._count(request)
        reply = _CODEC.decode(await self._others.ask(leader, Coordinate(FOR_LEADER, _CODEC.encode(request))))
        assert isinstance(reply, _Counted), "there is one kind of reply"
        return reply

    async def _count(self, request: _Count) -> _Counted:
        place = bytes.fromhex(request.topic_id), request.partition
        try:
            table = await self._dispatchers.view(request.group, *place)
            if is_unknown := table.doubtful and table.holders.awaited and not table.is_in_order:
                self._dispatchers.of(request.group, *place)  # starts a dispatcher, which ends that wait
            found = describe(
                table, 0, None, count_hidden=hidden_offset_counter(self._partitions.find(*place))
            )
        except (MillpondError, TimeoutError) as error:  # the metadata of either broker may be behind
            raise BrokerNotReady(reason=f"a queue of the topic cannot be counted now: {error}") from None
        if is_unknown:
            raise BrokerNotReady(reason="a queue's new leader waits for its workers, which may keep an order")
        return _Counted(found.ready + found.leased + found.waiting, table.is_in_order)

    async def answer(self, question: Coordinate) -> Reply:
        """Count a queue in a partition that this broker leads."""
        try:
            request = _CODEC.decode(question.request)
            assert isinstance(request, _Count), "there is one kind of request"
            return Coordinated(_CODEC.encode(await self._count(request)))
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))

"""Decides whether a topic may get more partitions, and finishes the growths that keep its order (rules 82,
85 and Q7).

New partitions get later messages of the same keys, which could overtake the earlier ones. Only the leader of
a partition knows its end, so each leader is asked.

The broker that gets the request to grow a topic calls `Growth.check`, and the controller's `Growth.run` finds
the cuts. `service.py` passes on the questions of other brokers.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import is_not
from typing import Any, Final, NamedTuple

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError
from millpond.wire.feature_levels import GROWTH_LEVEL, ONCE_UPGRADED
from millpond.wire.growths import Ancestor, ancestors
from millpond.wire.jobs import is_queue_of_app
from millpond_broker.core.cluster.companions import companions_of, owner_of
from millpond_broker.core.coordination import EventCodec
from millpond_broker.core.metadata.commands import EndGrowth
from millpond_broker.core.metadata.growths import growths_of
from millpond_broker.core.metadata.image import EMPTY, BrokerState, TopicImage
from millpond_broker.core.metadata.key_writers import has_kafka_writers, may_have_hashed_keys
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.metadata.topic_changes import changed_topics
from millpond_broker.core.metadata.topics import check_may_grow
from millpond_broker.core.queues.administration import describe, possibly_held
from millpond_broker.core.queues.settings import settings_of
from millpond_broker.groups.coordinator import Groups
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.peers.control_messages import Coordinate, Coordinated, Reply
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.queues.ancestor_wait import AncestorWait, BeforeCut
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.receipt_calls import ReceiptCall
from millpond_broker.replication.cuts import committed_end
from millpond_broker.replication.keyed_records import KeySearch
from millpond_broker.replication.lag import hidden_offset_counter
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import Clock

FOR_LEADER: Final = ""
"""As the group of a `Coordinate`, this marks a question to a partition's leader. No group has this name."""
AT_ONCE: Final = 16
"""How many partitions are asked about at a time."""
CUTS_SECONDS_MAX: Final = 1.5
"""How long a growth holds producers back for each AT_ONCE partitions, before it is cancelled."""
RETRY_SECONDS: Final = 0.1
KAFKA_SECONDS: Final = 600.0
"""How long a Kafka client counts as a writer. It refreshes its metadata after half of that."""


class _Count(NamedTuple):
    """Asks a partition's leader for a `_Counted` of one queue."""

    group: str
    topic_id: str
    partition: int


class _Counted(NamedTuple):
    unsettled: int
    is_in_order: bool
    """Only brokers of the previous release read this."""


class _Search(NamedTuple):
    """Asks a partition's leader for a `_Searched`."""

    topic_id: str
    partition: int


class _Searched(NamedTuple):
    has_keys: bool


class _FindCut(NamedTuple):
    """Asks a partition's leader for a `_Cut`, once it has this version of the metadata."""

    version: int
    topic_id: str
    partition: int


class _Cut(NamedTuple):
    offset: int


class _CheckCut(NamedTuple):
    """Asks a partition's leader for the `BeforeCut` of one queue."""

    group: str
    cut: int
    topic_id: str
    partition: int


class _FindHeld(NamedTuple):
    """Asks a partition's leader for `_Held` about some keys, once it has this version of the metadata."""

    version: int
    group: str
    keys: tuple[int, ...]
    topic_id: str
    partition: int


class _Held(NamedTuple):
    is_held: bool


class _FindClients(NamedTuple):
    """Asks a broker for `_Clients`."""

    topic_id: str


class _Clients(NamedTuple):
    why: str
    """Which of the broker's clients would not keep the topic's order through a growth; empty if none."""


_Request = _Count | _Search | _FindCut | _CheckCut | _FindClients | _FindHeld
_Question = Callable[[str, int], _Request]
_CODEC: Final = EventCodec(
    {"count": _Count, "counted": _Counted, "search": _Search, "searched": _Searched}
    | {"find-cut": _FindCut, "cut": _Cut, "check-cut": _CheckCut, "settled": BeforeCut}
    | {"find-clients": _FindClients, "clients": _Clients, "find-held": _FindHeld, "held": _Held}
)


class Growth:
    """Checks a topic's queues and keys before it grows, and answers the other brokers that do."""

    def __init__(
        self,
        metadata: Metadata,
        partitions: ReplicaManager,
        dispatchers: Dispatchers,
        others: OtherBrokers,
        broker_id: int,
        *,
        groups: Groups,
        clock: Clock,
    ) -> None:
        self._groups = groups
        self._clock = clock
        self._metadata = metadata
        self._partitions = partitions
        self._dispatchers = dispatchers
        self._others = others
        self._broker_id = broker_id
        self._search = KeySearch()

    def topic_of(self, topic_id: bytes) -> TopicImage | None:
        """Return a topic from the latest metadata, by which this broker also finds its cuts."""
        return self._metadata.image.topics.get(topic_id)

    async def check(
        self, name: str, partitions: int, key_hash: str | None, *, reorders_keys: bool
    ) -> dict[bytes, bool]:
        """Check that a topic may have this many partitions, and this hash if one is given. Return, by id,
        whether the topic and each of its priority topics is to grow in order.

        Raises InvalidRequest if later messages could overtake earlier ones, and a retriable error if a leader
        cannot tell.
        """
        image = self._metadata.image
        topic = image.topics.get(image.topic_ids.get(name, b""))
        if topic is None:
            return {}
        may_change_hash = topic.config.key_index != "true"  # otherwise no option helps
        is_rehashed = (
            may_change_hash and key_hash not in (None, topic.config.key_hash) and may_have_hashed_keys(topic)
        )
        # The topic's priority topics grow with it, but dead-letter topics keep their partitions (rule Q8).
        priority_topics = [
            other for other in companions_of(image, topic) if not other.name.endswith(DEAD_LETTERS)
        ]
        changing = [
            each
            for each in (topic, *priority_topics)
            if len(each.partitions) < partitions or (is_rehashed and len(each.partitions) > 1)
        ]
        await self._check_queues(topic, _places_of(changing))
        # A standby follows its source, and the keys of a task queue only identify jobs.
        if image.role.is_read_only or is_queue_of_app(name):
            return {}
        if len(topic.partitions) < partitions:
            check_may_grow(topic)  # no option helps a compacted topic
        change = f"--config key_hash={key_hash}" if is_rehashed else f"--partitions {partitions}"
        in_order = {topic.topic_id: image.feature_level >= GROWTH_LEVEL}
        in_order |= {each.topic_id: False for each in changing}
        for each in changing:
            try:
                why = (
                    "most keys would move" if is_rehashed else await self._why_out_of_order(each, partitions)
                )
            except BrokerNotReady:
                if not reorders_keys:
                    raise
                continue
            if not why:
                in_order[each.topic_id] = True
            elif not reorders_keys and await self.has_keys(each):
                raise InvalidRequest(
                    reason=f"{each.name!r} has keyed records, and new ones could be read before the old"
                    f" ones of their keys: {why}. To give up that order: millpond topic alter {name} {change}"
                    " --reorder-keys (`millpond apply` has the same option, and the API has `reorder_keys`)"
                )
        return in_order

    async def _why_out_of_order(self, topic: TopicImage, partitions: int) -> str:
        """Return why a growth cannot keep the order of the topic's keys; empty if it can. Raises
        BrokerNotReady if it cannot now.
        """
        image, count = self._metadata.image, len(topic.partitions)
        if topic.name.endswith(DEAD_LETTERS):
            return "dead letters are not placed by their keys"
        if has_kafka_writers(topic):
            return "Kafka clients place its keys"
        if image.feature_level < GROWTH_LEVEL:
            return f"topics grow in order {ONCE_UPGRADED}"
        if partitions % count:
            multiple = count * math.ceil(partitions / count)
            return (
                f"only a multiple of its {count} partitions keeps the order, such as --partitions {multiple}"
            )
        for broker in image.brokers.values():
            if broker.state is not BrokerState.FENCED:
                answer: _Clients = await self._ask_broker(
                    broker.broker_id, _FindClients(topic.topic_id.hex())
                )
                if answer.why:
                    return answer.why
        # A trial, so that a long search or a partition that is offline holds no producer back.
        await self._ask_all(partial(_FindCut, 0), _places_of([topic]))
        return ""

    async def _check_queues(self, topic: TopicImage, places: Sequence[tuple[TopicImage, int]]) -> None:
        """Raise InvalidRequest if a queue of the topic has an order, and messages in these partitions."""
        with_queues = topic if topic.name.endswith(DEAD_LETTERS) else owner_of(self._metadata.image, topic)
        for group in with_queues.queues:
            if settings_of(self._metadata.image, topic.topic_id, group).order == "none":
                continue
            if count := sum(it.unsettled for it in await self._ask_all(partial(_Count, group), places)):
                raise InvalidRequest(
                    reason=f"the queue {group!r} keeps an order and has not settled {count} messages of"
                    f" {topic.name!r}, which later ones in other partitions would overtake; alter it when"
                    " the queue is empty, or give up the order first"
                )

    async def run(self) -> None:
        """End the growths that have begun, while this broker is the controller."""
        seen = EMPTY
        growing: dict[bytes, None] = {}
        while True:
            image = self._metadata.image
            growing |= dict.fromkeys(changed_topics(seen, image))
            growing = {key: None for key in growing if key in image.topics and image.topics[key].growing}
            seen = image
            if growing and image.controller_id == self._broker_id:
                await asyncio.gather(*(self._end(image.topics[key]) for key in growing))
                await asyncio.sleep(RETRY_SECONDS)
            else:
                await self._metadata.wait(partial(is_not, seen))

    async def _end(self, topic: TopicImage) -> None:
        """Finish a growth, or else cancel it. If even that fails, `run` calls this again."""
        assert topic.growing is not None, "it has begun"
        number, places = topic.growing.number, _places_of([topic])
        try:
            async with asyncio.timeout(CUTS_SECONDS_MAX * math.ceil(len(places) / AT_ONCE)):
                cuts = await self._ask_all(partial(_FindCut, number), places)
                await self._check_queues(topic, places)  # exact now, since no message can be added
            await self._metadata.propose(EndGrowth(topic.topic_id, number, tuple(cut.offset for cut in cuts)))
        except (MillpondError, TimeoutError):
            with suppress(MillpondError, TimeoutError):
                await self._metadata.propose(EndGrowth(topic.topic_id, number))

    def ancestor_wait(self, group: str, topic_id: bytes, number: int) -> AncestorWait:
        """Return the wait of a queue's dispatcher for the ancestors of its partition."""

        async def ask(ancestor: Ancestor) -> BeforeCut:
            if (topic := self.topic_of(topic_id)) is None:
                return BeforeCut(is_settled=False)
            answer = await self._ask(partial(_CheckCut, group, ancestor.cut), topic, ancestor.partition)
            assert isinstance(answer, BeforeCut), "that is the reply to this question"
            return answer

        topic = self.topic_of(topic_id)
        return AncestorWait(ancestors(() if topic is None else growths_of(topic), number), ask)

    async def count_unsettled(self, topic: TopicImage, group: str) -> int:
        """Count a queue's messages that are ready, leased or waiting, in one topic. Raises BrokerNotReady."""
        answers = await self._ask_all(partial(_Count, group), _places_of([topic]))
        return sum(answer.unsettled for answer in answers)

    async def has_keys(self, topic: TopicImage) -> bool:
        """Whether a topic has keyed records. Raises BrokerNotReady."""
        return any(answer.has_keys for answer in await self._ask_all(_Search, _places_of([topic])))

    async def holds_keys(self, topic: TopicImage, group: str, keys: tuple[int, ...]) -> bool:
        """Whether somebody may hold a queue's message with one of these `order_key`s. Raises
        BrokerNotReady.
        """
        question = partial(_FindHeld, self._metadata.image.version, group, keys)
        return any(answer.is_held for answer in await self._ask_all(question, _places_of([topic])))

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
        return await self._ask_broker(leader, request)

    async def _ask_broker(self, broker_id: int, request: _Request) -> Any:
        if broker_id == self._broker_id:
            return await self._respond(request)
        return _CODEC.decode(
            await self._others.ask(broker_id, Coordinate(FOR_LEADER, _CODEC.encode(request)))
        )

    async def _respond(self, request: _Request) -> _Counted | _Searched | _Cut | BeforeCut | _Clients | _Held:
        if isinstance(request, _Count):
            return await self._count(request)
        if isinstance(request, _FindClients):
            return _Clients(self._unordered_clients(bytes.fromhex(request.topic_id)))
        if isinstance(request, _FindHeld):
            return await self._find_held(request)
        if isinstance(request, _CheckCut):
            return await self._check_cut(request)
        try:
            partition = self._partitions.find(bytes.fromhex(request.topic_id), request.partition)
        except MillpondError as error:  # the metadata of either broker may be behind
            raise BrokerNotReady(reason=f"the topic cannot be searched for keys now: {error}") from None
        if isinstance(request, _Search):
            return _Searched(await self._search.has_keys(partition))
        try:
            async with asyncio.timeout(CUTS_SECONDS_MAX):
                await self._metadata.wait(lambda image: image.version >= request.version)
                end = await committed_end(partition, self._partitions.coalescer)
        except (MillpondError, TimeoutError) as error:
            why = str(error) or "its replicas do not respond"
            raise BrokerNotReady(
                reason=f"{partition.name.topic}-{request.partition} cannot grow now: {why}"
            ) from None
        # Readers need not wait for a partition that has no keys.
        return _Cut(end if await self._search.has_keys(partition) else 0)

    def _unordered_clients(self, topic_id: bytes) -> str:
        if (topic := self.topic_of(topic_id)) is None:
            return ""
        for number in range(len(topic.partitions)):
            with suppress(MillpondError):  # this broker has no replica
                sent_at = self._partitions.find(topic_id, number).kafka_keys_at
                if self._clock.monotonic() - sent_at < KAFKA_SECONDS:
                    return (
                        "Kafka clients have written keys in the last ten minutes, and place them themselves"
                    )
        if self._groups.has_unordered_reader(topic.name):
            return "a group reads it with Kafka clients, or with clients of an earlier release"
        return ""

    async def _check_cut(self, request: _CheckCut) -> BeforeCut:
        place = bytes.fromhex(request.topic_id), request.partition
        try:
            table = await self._dispatchers.view(request.group, *place)
        except TimeoutError:
            return BeforeCut(is_settled=False)
        partition = self._partitions.find(*place)
        bounds, progress = partition.bounds(), table.progress
        unsettled = progress.cover_unsettled(bounds.log_start, min(request.cut, bounds.log_end))
        for redriven in progress.reopened:
            unsettled.discard(*redriven)
        if not unsettled:
            return BeforeCut(is_settled=True)
        now_ms = self._clock.now_ms()
        counts = describe(table, now_ms, request.cut, count_hidden=hidden_offset_counter(partition))
        return BeforeCut(is_settled=False, is_waiting=counts.waiting > 0 and not counts.ready + counts.leased)

    async def _find_held(self, request: _FindHeld) -> _Held:
        place = bytes.fromhex(request.topic_id), request.partition
        try:
            async with asyncio.timeout(CUTS_SECONDS_MAX):
                await self._metadata.wait(lambda image: image.version >= request.version)
                async with ReceiptCall(self._dispatchers.of(request.group, *place)) as call:
                    table = await call.wait_for_table()
        except (MillpondError, TimeoutError) as error:
            raise BrokerNotReady(reason=f"the queue's keys cannot be checked now: {error!r}") from None
        keys, known_end = {*request.keys}, table.records.known_end
        return _Held(any(at >= known_end or table.records.key_of(at) in keys for at in possibly_held(table)))

    async def _count(self, request: _Count) -> _Counted:
        place = bytes.fromhex(request.topic_id), request.partition
        try:
            table = await self._dispatchers.view(request.group, *place)
            counts = describe(
                table, 0, None, count_hidden=hidden_offset_counter(self._partitions.find(*place))
            )
        except (MillpondError, TimeoutError) as error:  # the metadata of either broker may be behind
            raise BrokerNotReady(reason=f"a queue of the topic cannot be counted now: {error}") from None
        return _Counted(counts.ready + counts.leased + counts.waiting, table.is_in_order)

    async def answer(self, question: Coordinate) -> Reply:
        """Respond to a question about a partition that this broker leads."""
        try:
            request = _CODEC.decode(question.request)
            assert isinstance(request, _Request), "there are no other requests"
            return Coordinated(_CODEC.encode(await self._respond(request)))
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))


def _places_of(topics: Sequence[TopicImage]) -> list[tuple[TopicImage, int]]:
    return [(topic, number) for topic in topics for number in range(len(topic.partitions))]

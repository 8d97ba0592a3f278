"""The queues of one app, as the owners of its jobs reach them: producing, finding and withdrawing messages.

A record names a lane, never a topic. The topic follows from the name of the app's state topic (rule J8).
`service` makes a `Lanes` for each app. The effects of its owners reach it through `leader`.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from millpond._jobs.backend_types import Withdrawal
from millpond._jobs.call import TaskCall, headers_of
from millpond._jobs.owner.commands import Sighting
from millpond._jobs.owner.effects import Produce
from millpond._jobs.ownership import MessageName
from millpond._jobs.sizes import BESIDE_VALUE_BYTES
from millpond._platform.background import Tasks
from millpond.wire.companions import DEAD_LETTERS, Priority, companion, companion_id
from millpond.wire.errors import BrokerNotReady, MillpondError, Outcome, QueueFull, UnknownTopic
from millpond.wire.records.batch import encode_batch
from millpond.wire.records.record import Headers
from millpond.wire.trace_context import BAGGAGE, TRACEPARENT, TRACESTATE
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.jobs.requests import Append, Request, Search, Searched, decode_searched
from millpond_broker.system import Clock

TURN_MS: Final = 20
"""For this long, all owners produce to the same partition of a lane, so that their messages share appends."""
BATCH_BYTES: Final = 256 << 10
"""A batch takes no further message at this size."""
DELETED_SECONDS: Final = 10.0
"""A topic that this broker does not know may be new. It counts as deleted only after this time (rule J7)."""
MISSED_MAX: Final = 1000
"""Of how many unknown topics the time is remembered. Beyond that, all times begin again."""

_PLACE: Final = re.compile(r"(\d{1,9}) (\w+) (\d{1,18})")

Action = Literal["find", "withdraw", "discard"]


class _Destination(NamedTuple):
    """What the messages of one batch have in common."""

    lane: str
    priority: Priority
    passes_depth: bool


class _Waiting(NamedTuple):
    """A message to produce, and the future that gets its place or its error."""

    request: Produce
    done: asyncio.Future[str | MillpondError]


class _Place(NamedTuple):
    """Where a message was produced. `topic` is from `name_of_id`."""

    partition: int
    topic: str
    offset: int

    def __str__(self) -> str:
        return f"{self.partition} {self.topic} {self.offset}"

    @classmethod
    def of(cls, text: str) -> _Place | None:
        match = _PLACE.fullmatch(text)
        if match is None:
            return None
        partition, topic, offset = match.groups()
        return cls(int(partition), topic, int(offset))


class Lanes:
    """The queues of the app whose topics begin with `prefix`. `stop` ends its produce requests."""

    def __init__(
        self,
        prefix: str,
        image: Callable[[], MetadataImage],
        clock: Clock,
        ask: Callable[[Request], Awaitable[bytes]],
    ) -> None:
        """`ask` sends a request to the leader of its partition."""
        self._prefix = prefix
        self._image = image
        self._clock = clock
        self._ask = ask
        self._tasks = Tasks("owner")
        self._waiting: dict[_Destination, list[_Waiting]] = {}
        self._missed_since: dict[str, float] = {}

    async def stop(self) -> None:
        await self._tasks.stop()

    def name_of(self, lane: str) -> str:
        """Return the name of a lane's topic, which is also that of its group."""
        return f"{self._prefix}queue-{lane}"

    def topic_of(self, lane: str, priority: Priority) -> TopicImage:
        """Return the topic for a lane's messages of one priority. Raises UnknownTopic."""
        image = self._image()
        main = self.name_of(lane)
        main_id = image.topic_ids.get(main)
        name = companion(main, priority)
        topic_id = image.topic_ids.get(name)
        if main_id is None:
            raise UnknownTopic(topic=main)
        if topic_id is None:
            raise UnknownTopic(topic=name)
        # A topic with the name of a priority topic may be a stranger, or belong to an earlier main topic.
        if topic_id != main_id and companion_id(topic_id, main_id) != topic_id:
            raise UnknownTopic(topic=name)
        return image.topics[topic_id]

    def may_reject(self, call: TaskCall) -> bool:
        """Whether a caller has to wait for its job's first message (rule J3)."""
        image = self._image()
        topic = image.topics.get(image.topic_ids.get(self.name_of(call.lane), b""))
        if topic is None:
            return True
        if len(call.arguments) + len(call.shape) + BESIDE_VALUE_BYTES > topic.config.record_bytes_max:
            return True
        return any(queue.depth or queue.depth_per_key for queue in topic.queues.values())

    # --- producing --------------------------------------------------------------------------------------

    async def produce(self, request: Produce) -> str:
        """Append a message, and return its `_Place` as text. Requests of one turn share a batch."""
        message = request.message
        done = asyncio.get_running_loop().create_future()
        destination = _Destination(message.lane, message.priority, request.passes_depth)
        if destination not in self._waiting:
            self._waiting[destination] = []
            self._tasks.start(self._produce_waiting(destination), "produce")
        self._waiting[destination].append(_Waiting(request, done))
        place = await done
        if isinstance(place, MillpondError):
            raise place
        return str(place)

    async def _produce_waiting(self, destination: _Destination) -> None:
        """Produce the messages that have gathered for one destination during this turn of the loop."""
        await asyncio.sleep(0)
        batch = list[_Waiting]()
        size_bytes = 0
        for waiting in self._waiting.pop(destination):
            if size_bytes >= BATCH_BYTES:
                self._tasks.start(self._produce_batch(batch), "produce")
                batch = []
                size_bytes = 0
            batch.append(waiting)
            size_bytes += len(waiting.request.message.value)
        await self._produce_batch(batch)

    async def _produce_batch(self, batch: Sequence[_Waiting]) -> None:
        outcomes: list[str | MillpondError] = []
        try:
            outcomes += await self._append([request for request, _ in batch])
        except MillpondError as error:
            if len(batch) > 1 and _may_take_some(error):
                for waiting in batch:
                    await self._produce_batch([waiting])
                return
            outcomes = [error] * len(batch)
        for (_, done), outcome in zip(batch, outcomes, strict=True):
            if not done.done():
                done.set_result(outcome)

    async def _append(self, requests: Sequence[Produce]) -> list[str]:
        """Append messages for one destination as one batch, and return the place of each."""
        first = requests[0]
        now_ms = self._clock.now_ms()
        try:
            topic = self.topic_of(first.message.lane, first.message.priority)
        except UnknownTopic as error:
            if first.passes_depth:  # otherwise a caller waits, and creates the topic
                self._check_deleted(error.topic)
            raise
        self._missed_since.pop(topic.name, None)
        led = [number for number, state in enumerate(topic.partitions) if state.leader is not None]
        if not led or topic.config.restoring:
            raise BrokerNotReady(
                reason=f"topic {topic.name!r} takes no messages now", outcome=Outcome.NOT_WRITTEN
            )
        number = led[now_ms // TURN_MS % len(led)]
        headers = [_headers_of(request) for request in requests]
        batch = encode_batch(
            [request.message.value for request in requests],
            now_ms,
            keys=[request.message.key.encode() for request in requests],
            headers=headers if any(headers) else None,
        )
        try:
            first_offset = await self._ask(
                Append(topic.topic_id, number, bytes(batch.data), first.passes_depth)
            )
        except BrokerNotReady as error:
            # A broker that has not answered causes this error too, so the batch may have been written.
            unknown = copy(error)
            unknown.outcome = Outcome.UNKNOWN
            raise unknown from None
        except UnknownTopic:  # this broker knows the topic, so its leader is behind
            reason = f"the leader of {topic.name!r} has not heard of it yet"
            raise BrokerNotReady(reason=reason, outcome=Outcome.NOT_WRITTEN) from None
        topic_name = name_of_id(topic.topic_id)
        return [str(_Place(number, topic_name, int(first_offset) + at)) for at in range(len(requests))]

    # --- searching --------------------------------------------------------------------------------------

    async def find(self, message: MessageName) -> Sighting | None:
        return (await self._search(message, "find")).sighting

    async def withdraw(self, message: MessageName) -> Withdrawal:
        searched = await self._search(message, "withdraw")
        return Withdrawal(searched.is_cancelled, may_have_run=not searched.never_ran)

    async def discard(self, message: MessageName) -> None:
        await self._search(message, "discard")

    async def _search(self, message: MessageName, action: Action) -> Searched:
        """Search for a message in its queue and then among the dead letters, and act on it.

        The order matters: a dead letter is produced before its message is settled (rule Q9), so a message
        that moves meanwhile is not missed.
        """
        try:
            topic = self.topic_of(message.lane, message.priority)
        except UnknownTopic as error:
            self._check_deleted(error.topic)
            return Searched(Sighting("settled", topic="missing"))
        self._missed_since.pop(topic.name, None)
        place = _Place.of(message.place)
        number = None
        if place is not None and place.partition < len(topic.partitions):
            number = place.partition
        in_queue = await self._search_in(topic, message, action, number)
        if in_queue.sighting is None and place is not None:
            if place.topic != name_of_id(topic.topic_id):
                in_queue = replace(in_queue, sighting=Sighting("settled", topic="another"))
            elif place.offset < in_queue.log_start:  # retention or a trim has removed it
                in_queue = replace(in_queue, sighting=Sighting("settled"))
        is_unsettled = in_queue.sighting is not None and in_queue.sighting.place != "settled"
        if in_queue.is_cancelled or is_unsettled:
            return in_queue

        image = self._image()
        dead_topic_id = image.topic_ids.get(topic.name + DEAD_LETTERS)
        if dead_topic_id is None:
            if in_queue.has_letters:
                raise BrokerNotReady(
                    reason=f"this broker has not heard of the dead letters of {topic.name!r} yet"
                )
            return in_queue
        dead_letter = await self._search_in(image.topics[dead_topic_id], message, action, None)
        if dead_letter.sighting is None:
            return in_queue
        return dead_letter

    def _check_deleted(self, name: str) -> None:
        """Raise BrokerNotReady unless this topic has been unknown for DELETED_SECONDS."""
        if len(self._missed_since) >= MISSED_MAX:
            self._missed_since.clear()
        now = self._clock.monotonic()
        if now < self._missed_since.setdefault(name, now) + DELETED_SECONDS:
            raise BrokerNotReady(
                reason=f"this broker does not know topic {name!r}", outcome=Outcome.NOT_WRITTEN
            )

    async def _search_in(
        self, topic: TopicImage, message: MessageName, action: Action, number: int | None
    ) -> Searched:
        """Search the partition `number` of a topic, or else all its partitions until one has the message."""
        if topic.config.restoring:
            raise BrokerNotReady(reason=f"topic {topic.name!r} is being restored")
        searched = Searched()
        group = self.name_of(message.lane)
        numbers = range(len(topic.partitions)) if number is None else (number,)
        for partition in numbers:
            request = Search(topic.topic_id, partition, group, message.key, action)
            searched = decode_searched(await self._ask(request))
            if searched.sighting is not None:
                break
        return searched


def _may_take_some(error: MillpondError) -> bool:
    """Whether a queue that has refused a batch with this error may take some of its messages one by one."""
    if error.outcome is not Outcome.NOT_WRITTEN or isinstance(error, BrokerNotReady | UnknownTopic):
        return False
    if not error.retriable:
        return True
    return isinstance(error, QueueFull) and bool(error.room)


def name_of_id(topic_id: bytes) -> str:
    """Return a short text that tells a topic from the others that have had its name."""
    return f"{zlib.crc32(topic_id):08x}"


def _headers_of(request: Produce) -> Headers:
    headers = headers_of(request.message.value) or {}
    if request.trace is not None:
        parent, state = request.trace
        headers[TRACEPARENT] = parent.encode()
        if state:
            headers[TRACESTATE] = state.encode()
    if request.baggage:
        headers[BAGGAGE] = request.baggage.encode()
    return Headers.from_items(tuple(headers.items()))

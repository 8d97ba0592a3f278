"""The backend for a cluster: it keeps an app's jobs in topics, through the SDK's client.

Each lane is a topic with a queue, whose group has the topic's name. The app's keys, such as the statuses of
jobs, are in its *state topic*, which is compacted and has a key index.

A write that finds its topic missing creates it, and tries again. A read of a missing topic finds nothing.

`thread` opens a `ClusterPort` for an app, and `admin.TaskAdmin` one for programs without the app's code.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, TypeVar

from millpond._core.admin.scans import Cursor, Scan
from millpond._core.producer.accumulator import Preferred
from millpond._jobs.backend_types import ABSENT, Found, Outgoing, Place, Put, Stored, Withdrawal
from millpond._jobs.ids import STATE_PARTITIONS
from millpond._jobs.owner.commands import Refused, decode_answer
from millpond._jobs.sizes import VALUE_BYTES_MAX
from millpond._jobs.status import JOB
from millpond._platform.deferred_imports import importing
from millpond._tracing.current import current_trace
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.single_messages import cancel_unheld, count_ahead
from millpond._transport.admin.topics import create_companion
from millpond._transport.admin.work import LETTER_PAUSES
from millpond._transport.producer import scheduling
from millpond._transport.producer.delivery import Delivery
from millpond._transport.producer.fast_path import FastSend
from millpond.client import Client
from millpond.producer import Producer
from millpond.tasks._rules.port import Page, QueueConditions, Repeated, Written, page_of
from millpond.tasks._rules.releases import is_declaration_key
from millpond.tasks.backends._fast_path import IN_TURN, FastPath
from millpond.tasks.backends._record_sizes import RecordSizes
from millpond.tasks.backends.base import (
    CANCEL_SECONDS,
    LOST_WAITS,
    LaneWorker,
    RealPort,
    found_of,
    headers_for,
    stored_after,
    stored_of,
    writes_of,
)
from millpond.tasks.backends.names import LANE, lane_in, prefix_of
from millpond.wire.companions import DEAD_LETTERS, PRIORITIES, Priority, companion
from millpond.wire.errors import (
    Forbidden,
    OperationTimeout,
    PartialDelivery,
    UnknownGroup,
    UnknownTopic,
)
from millpond.wire.partitioner import KEY_HASHES
from millpond.wire.records.record import Record, TopicPartition
from millpond.wire.trace_context import TraceContext

if TYPE_CHECKING:
    from millpond.admin._lanes import LaneAdmin
    from millpond.admin.queue_contents import QueueMessage
    from millpond.worker import Worker

T = TypeVar("T")

STATE_CONFIG: Final = {"cleanup_policy": "compact", "key_index": "true"}
PAGE_MESSAGES: Final = 500
"""How many messages of each partition a page of a queue has."""
BEHIND_SECONDS: Final = 0.01
"""The pause before a command is repeated whose owner has not heard of a new topic."""
QUEUE_CONDITIONS_SECONDS: Final = 5.0
"""How long finding out why a job waits may hold up the rest of its description."""

SKEW_MS_MIN: Final = 1000
"""A smaller difference of two clocks may be only the time that a message has taken."""


class ClusterPort(RealPort):
    """The port of one app on an open client. Topics are created when something is first written to them."""

    def __init__(
        self,
        client: Client,
        app: str,
        timeout: float = 30.0,
        producer: Producer[bytes, bytes] | None = None,
        *,
        value_bytes_max: int = VALUE_BYTES_MAX,
    ) -> None:
        self.client = client
        self.app = app
        self._connection = client.connection
        self._timeout = timeout
        self._prefix = prefix_of(app)
        self.state_topic = self._prefix + "state"
        self._sizes = RecordSizes(client, app, value_bytes_max)
        self._table = client.table(self.state_topic, lazy=True, need="results", immediate=True)
        self._declarations = client.table(self.state_topic, lazy=True, need="control", immediate=True)
        self._producer = producer
        self._owns_producer = producer is None
        self._creation = asyncio.Lock()
        """Held while topics are created."""
        self._creations = Counter[str | None]()
        """How often `_creating` has created each lane's topics. None stands for the state topic alone."""
        self._half_made: set[str] = set()
        """The lanes whose topic exists, but whose queue may not, because creating that has failed."""
        self.fast_path: Final = FastPath(client.connection, self._table._streams, self.state_topic)  # noqa: SLF001 - it is not for programs

    @property
    def _lane_admin(self) -> LaneAdmin:
        with importing:
            from millpond.admin._lanes import LaneAdmin  # noqa: PLC0415 - an enqueue needs no admin client

        return LaneAdmin(self._connection)

    def topic_of(self, lane: str) -> str:
        """Return the name of a lane's topic, which is also that of its group."""
        return self._prefix + LANE + lane

    async def _opened_producer(self) -> Producer[bytes, bytes]:
        if self._producer is None:
            self._producer = self.client.producer(delivery_timeout=self._timeout)
        return await self._producer

    def skew_ms(self) -> int:
        cluster_ms = self._connection.cluster_now_ms()
        skew_ms = 0 if cluster_ms is None else self.now_ms() - cluster_ms
        return skew_ms if abs(skew_ms) >= SKEW_MS_MIN else 0

    def trace(self) -> TraceContext | None:
        return current_trace()

    async def close_producer(self) -> None:
        """Close the producer if this port has opened it, and leave the client open."""
        if self._owns_producer and self._producer is not None:
            producer = self._producer
            self._producer = None
            await producer.close()

    async def close(self) -> None:
        await self.client.close()

    # --- topics -----------------------------------------------------------------------------------------

    async def _create(self, lane: str | None) -> None:
        """Create the state topic, and a lane's topic and queue if a lane is given.

        To save time, the topics are created side by side, and the queue while the brokers still make its
        topic's files.
        """
        create = partial(self.client.admin.create_topic, exist_ok="unchecked")
        sizes = self._sizes.config_of_new_topic()
        state = create(self.state_topic, partitions=STATE_PARTITIONS, config={**STATE_CONFIG, **sizes})
        if lane is None:
            await state
            return
        connection = self.client.connection
        topic = self.topic_of(lane)
        answered = connection.loop.create_future()

        async def create_lane() -> None:
            try:
                await create(topic, config=sizes)
            finally:
                answered.set_result(None)

        async def create_queue_early() -> bool:
            """Create the queue as soon as the metadata has its topic. Returns whether that has happened."""
            while not (answered.done() or connection.closed):
                if topic in connection.view.topics:
                    with suppress(UnknownTopic):  # the view is older than a deletion
                        await self._create_queue(lane)
                        return True
                    break
                await asyncio.wait((answered, connection.changed()), return_when=asyncio.FIRST_COMPLETED)
            return False

        *_, has_queue = await self.together([state, create_lane(), create_queue_early()])
        if not has_queue:
            await self._create_queue(lane)

    async def _create_queue(self, lane: str) -> None:
        self._half_made.discard(lane)
        try:
            # With a queue, retention spares the unsettled messages. If this caller may not create it, the
            # first worker will.
            with suppress(Forbidden):
                topic = self.topic_of(lane)
                await self.client.admin.alter_queue(topic, topic)
        except BaseException:  # also a cancellation; all are raised again
            self._half_made.add(lane)
            self.fast_path.lanes.clear()
            raise

    async def _allow_large_values(self) -> None:
        """Make the cluster take the app's `value_bytes_max`. Raises InvalidConfig."""
        if not self._sizes.is_raised:
            return
        await self._sizes.raise_in_topics()

    async def _allow(self, values: Iterable[bytes]) -> None:
        """Prepare for a write of these values. Small ones work with any brokers and topics."""
        if self._sizes.is_raised and any(len(value) > VALUE_BYTES_MAX for value in values):
            await self._allow_large_values()

    async def _creating(self, lane: str | None, work: Callable[[], Awaitable[T]]) -> T:
        """Do the work. If a topic is missing, create the topics of this lane, and do the work again.

        Of many calls that miss a topic at once, only one creates it. A `lane` of None stands for the state
        topic alone.
        """
        before = self._creations[lane]
        try:
            if lane is not None and lane in self._half_made:
                await self._create_queue(lane)
            return await work()
        except UnknownTopic:
            async with self._creation:
                if self._creations[lane] == before:
                    await self._create(lane)
                    self._creations[lane] += 1
            return await work()

    # --- queues -----------------------------------------------------------------------------------------

    async def append(self, messages: list[Outgoing]) -> None:
        await self._allow(message.value for message in messages)
        groups: dict[tuple[str, Priority, bool], list[Outgoing]] = {}
        for message in messages:
            groups.setdefault((message.lane, message.priority, message.delay_ms > 0), []).append(message)
        for (lane, _, is_delayed), group in groups.items():
            if is_delayed:  # the first message goes alone, since it may have to create the topic
                await self._creating(lane, lambda: self._schedule(group[0]))  # noqa: B023 - awaited at once
                await self.together([self._schedule(message) for message in group[1:]])
            else:
                await self._creating(lane, lambda: self._send(group))  # noqa: B023 - as above

    async def _send(self, messages: list[Outgoing]) -> None:
        """Send messages that have the same lane and priority, and no delay."""
        producer = await self._opened_producer()
        lane, key, value, priority, _ = messages[0]
        bound = producer.topic(self.topic_of(lane), priority=None if priority == "normal" else priority)
        trace = current_trace()
        if len(messages) == 1:
            await bound.send(
                value,
                key=key.encode(),
                headers=headers_for(value, trace),
                partition=IN_TURN,
            )
        else:
            values = [message.value for message in messages]
            keys = [message.key.encode() for message in messages]
            spread = Preferred(lambda key, _value, n: bound.hash_key(key or b"") % n)
            headers = [headers_for(call, trace) for call in values]
            await bound.send_many(
                values, keys=keys, headers=headers if any(headers) else None, partition=spread
            )
        if lane not in self._half_made:
            self.fast_path.lanes[lane, priority] = bound

    async def adopt(self, sent: FastSend) -> bool:
        """Deliver a message that the fast path has left in doubt. Returns False if its topic is gone."""
        producer = await self._opened_producer()
        try:
            await Delivery(producer.topic(sent.view.name).pipeline.adopt(sent), 0)
        except UnknownTopic:
            return False
        return True

    async def _schedule(self, message: Outgoing, **when: Any) -> None:
        """Schedule a message: to repeat as `when` says, or without that, once after its delay."""
        lane, key, value, priority, delay_ms = message
        trace = None if when else current_trace()  # the runs of a schedule belong to no caller
        when = when or {"delay": delay_ms / 1000}
        producer = await self._opened_producer()
        await producer.schedule(
            self.topic_of(lane),
            value,
            id=key,
            key=key.encode(),
            priority=priority,
            headers=headers_for(value, trace),
            **when,
        )

    async def repeat(self, message: Outgoing, when: Repeated) -> None:
        await self._allow([message.value])
        await self._creating(message.lane, lambda: self._schedule(message, **when._asdict()))

    async def unschedule(self, lane: str, key: str) -> bool:
        with suppress(UnknownTopic):
            return await (await self._opened_producer()).cancel(self.topic_of(lane), key)
        return False

    async def unschedule_many(self, lane: str, keys: list[str]) -> list[str]:
        with suppress(UnknownTopic, Forbidden):
            return sorted(await scheduling.cancel_many(self._connection, self.topic_of(lane), keys))
        return []

    async def find(self, lane: str, key: str) -> Found | None:
        admin = self._lane_admin
        topic = self.topic_of(lane)
        with suppress(UnknownTopic):
            # Most messages were never scheduled, so the queue is asked first. A scheduled message may reach
            # the queue between the two questions, so the queue is then asked again.
            message = await admin.find_message(topic, topic, key=key.encode())
            if message is None:
                if (scheduled := await admin.find_scheduled(topic, key)) is not None:
                    return Found("scheduled", scheduled.value or b"", reason=scheduled.reason)
                message = await admin.find_message(topic, topic, key=key.encode())
            for seconds in LETTER_PAUSES:  # a list has a failed job only once its dead letter is written
                if message is None or message.state != "dead":
                    break
                if message.record.topic.endswith(DEAD_LETTERS):
                    break
                await asyncio.sleep(seconds)
                message = await admin.find_message(topic, topic, key=key.encode())
            return None if message is None else found_of(message)
        return None

    async def withdraw(self, lane: str, key: str) -> Withdrawal:
        admin = self._lane_admin
        topic = self.topic_of(lane)
        await self.find(lane, key)  # which waits for a scheduled message that is being produced
        answer = await admin.cancel_message(topic, topic, key=key.encode(), wait=CANCEL_SECONDS)
        if answer is None:  # the queue has no such message
            return Withdrawal(is_cancelled=False, may_have_run=True)
        return Withdrawal(answer.state == "cancelled", answer.may_have_run)

    async def retry_now(self, lane: str, key: str) -> None:
        topic = self.topic_of(lane)
        if message := await self._lane_admin.find_message(topic, topic, key=key.encode()):
            await self._lane_admin.retry_now(topic, topic, id=message.id)

    async def purge(self, lane: str) -> int:
        with suppress(UnknownTopic, UnknownGroup):
            topic = self.topic_of(lane)
            return await self._lane_admin.purge(topic, topic, state="dead")
        return 0

    async def lanes(self) -> list[str]:
        topics = await self.client.admin.list_topics()
        names = [topic.name for topic in topics if topic.name.startswith(self._prefix)]
        lanes = [lane_in(name.removeprefix(self._prefix)) for name in names]
        return [lane for lane in lanes if lane is not None]

    async def peek(self, lane: str, place: Place, limit: int) -> list[Found]:
        admin = self._lane_admin
        topic = self.topic_of(lane)
        assert place != "settled", "a queue does not list these"
        with suppress(UnknownTopic, UnknownGroup):
            if place == "scheduled":
                scheduled = await admin.list_scheduled(topic, limit=limit, values=True)
                return [Found(place, message.value or b"") for message in scheduled]
            return [found_of(message) for message in await admin.peek(topic, topic, state=place, limit=limit)]
        return []

    async def page(self, lane: str, place: Place, cursor: Cursor | None) -> Page:
        assert place != "settled", "a queue does not list these"
        if place == "scheduled":
            return await self._scheduled_page(lane, cursor)
        topic = self.topic_of(lane)
        step: Scan[QueueMessage] = Scan([], lambda _: None)
        with suppress(UnknownTopic, UnknownGroup):
            step = await self._lane_admin.scan_queue(
                topic, topic, state=place, after=cursor, each=PAGE_MESSAGES
            )
        records = {message.record.key: message.record for message in step.items}

        def withdraw(keys: list[str]) -> Awaitable[dict[str, bool]]:
            chosen = [records[key] for key in map(str.encode, keys) if key in records]
            return withdraw_unheld(self.client, topic, chosen)

        return Page([found_of(message) for message in step.items], withdraw, step.rest(len(step.items)))

    async def _scheduled_page(self, lane: str, cursor: Cursor | None) -> Page:
        try:
            step = await self.client.admin.scan_scheduled(
                self.topic_of(lane), after=cursor, each=PAGE_MESSAGES, values=True
            )
        except UnknownTopic:
            return page_of(self, lane, [])
        found = [Found("scheduled", message.value or b"") for message in step.items]
        return page_of(self, lane, found, step.rest(len(found)))

    async def recent(self, lane: str, place: Place, cursor: Any, since_ms: int) -> tuple[list[Written], Any]:
        assert place != "settled", "a queue does not list these"
        topic = self.topic_of(lane)
        with suppress(UnknownTopic, UnknownGroup):
            if place == "scheduled":
                scheduled, ends = await scheduling.scan_recent(self._connection, topic, cursor, since_ms)
                return [(Found(place, each.value), each.delayed_at_ms) for each in scheduled], ends or None
            admin = self._lane_admin.newest_first()
            if cursor and since_ms and (cursor := await admin.narrowed(cursor, since_ms)) is None:
                return [], None
            step = await admin.scan_queue(topic, topic, state=place, after=cursor, each=PAGE_MESSAGES)
            return [(found_of(it), it.record.timestamp) for it in step.items], step.rest(len(step.items))
        return [], None

    async def written_ms(self, lane: str, key: str) -> int:
        connection = self._connection
        topic = self.topic_of(lane)
        deadline = connection.deadline(None)
        with suppress(UnknownTopic):
            if message := await self._lane_admin.find_message(topic, topic, key=key.encode()):
                return message.record.timestamp
            topic_id = (await connection.topic(topic, deadline)).topic_id
            scheduled = await scheduling.find(connection, topic, topic_id, key, deadline)
            if scheduled is not None:
                return scheduled.delayed_at_ms
        return 0

    async def count(self, lane: str) -> dict[Place, int]:
        with suppress(UnknownTopic, UnknownGroup):
            topic = self.topic_of(lane)
            queue = await self._lane_admin.describe_queue(topic, topic)
            return {
                "ready": queue.ready,
                "leased": queue.leased,
                "waiting": queue.waiting,
                "dead": queue.dead,
            }
        return {"ready": 0, "leased": 0, "waiting": 0, "dead": 0}

    async def queue_conditions(self, lane: str, key: str, /) -> QueueConditions:
        seconds = min(QUEUE_CONDITIONS_SECONDS, self._timeout / 2)
        try:
            async with asyncio.timeout(seconds):
                return await self._queue_conditions(lane, key)
        except TimeoutError:
            raise OperationTimeout(what="counting its jobs", timeout=seconds) from None

    async def _queue_conditions(self, lane: str, key: str) -> QueueConditions:
        admin = self._lane_admin
        topic = self.topic_of(lane)
        connection = self.client.connection
        try:
            queue = await admin.lane_load(topic)
        except (UnknownTopic, UnknownGroup):  # no worker has ever come
            return QueueConditions()
        if queue.is_paused or not queue.members:
            return QueueConditions(queue.is_paused, len(queue.members), ready=queue.ready)
        places = sum(member.concurrency for member in queue.members)
        ahead = None  # unknown if messages take turns
        if not queue.is_fair:
            message = await admin.find_message(topic, topic, key=key.encode())
            if message:
                ready, leased = await count_ahead(connection, topic, topic, message.record)
                prefetched = max(0, leased - places)
                ahead = ready + prefetched
        return QueueConditions(
            is_paused=False,
            workers=len(queue.members),
            is_busy=queue.leased >= places,
            rate=queue.rate,
            ready=queue.ready,
            ahead=ahead,
        )

    # --- keys -------------------------------------------------------------------------------------------

    async def get(self, keys: list[str]) -> list[Stored]:
        try:
            entries = await self._table.get_many([key.encode() for key in keys])
            return [stored_of(entry) for entry in entries]
        except UnknownTopic:
            return [ABSENT] * len(keys)

    async def put(self, writes: list[Put]) -> list[Stored]:
        await self._allow(write.value or b"" for write in writes)
        table_writes = writes_of(writes)
        is_declaring = all(is_declaration_key(write.key) for write in writes)
        table = self._declarations if is_declaring else self._table
        try:
            outcomes = await self._creating(None, lambda: table.set_many(table_writes))
            return stored_after(writes, outcomes)
        except PartialDelivery as error:  # callers repeat all writes anyway, so the cause tells them more
            raise next(iter(error.failed.values())) from None

    async def ask(self, commands: list[tuple[str, bytes]]) -> list[bytes]:
        """Have commands decided by the owners of their jobs. An owner creates no topic. So if one refuses a
        command because a lane's topic is missing, this creates the topic, and asks again.
        """
        connection = self.client.connection
        if self._sizes.is_raised:
            await self._allow(command for _, command in commands)
        for lane in list(self._half_made):
            await self._create_queue(lane)
        ask = self._table._ask  # noqa: SLF001 - it is not for programs
        answers = await self._creating(None, partial(ask, commands))
        if not any(map(_unknown_topic_in, answers)):
            return answers
        deadline = connection.deadline(None)
        while True:
            missing = {at: topic for at, topic in enumerate(map(_unknown_topic_in, answers)) if topic}
            if not missing or deadline.expired(connection.loop.time()):
                return answers
            for topic in sorted(set(missing.values())):
                await self._create_for_owner(topic)
            asking = partial(ask, [commands[at] for at in missing])
            for at, answer in zip(missing, await self._creating(None, asking), strict=True):
                answers[at] = answer

    async def _create_for_owner(self, full_name: str) -> None:
        """Create the topic that an owner has missed: that of a lane, or one of its priority topics."""
        connection = self.client.connection
        name = full_name[full_name.find(self._prefix + LANE) :]  # without the prefix of a tenant
        stem = name.rpartition(".")[0]
        is_priority_topic = any(name == companion(stem, priority) for priority in PRIORITIES)
        main = stem if is_priority_topic else name
        async with self._creation:
            if main not in connection.view.topics:
                await self._create(main.removeprefix(self._prefix + LANE))
            elif name not in connection.view.topics:
                await create_companion(
                    connection, connection.view.topics[main], name, connection.deadline(None)
                )
            else:  # the owner's broker is behind, or this client is
                await catch_up(connection, connection.deadline(None))
                await asyncio.sleep(BEHIND_SECONDS)

    async def wait(
        self, key: str, version: int, seconds: float, *, awaits_job: bool = False
    ) -> Stored | None:
        read = partial(self._table._read, [key.encode()], version, awaits_job=awaits_job)  # noqa: SLF001 - it is not for programs
        try:
            (entry,) = await self._creating(None, lambda: read(self._connection.deadline(seconds)))
        except OperationTimeout:  # if the cluster is away, the caller's next question says so
            return None
        return stored_of(entry)

    async def wait_for_end(self, key: str, version: int, seconds: float) -> Stored | None:
        return await self.wait(key, version, seconds, awaits_job=True)

    async def owners(self) -> list[str]:
        connection = self.client.connection
        try:
            view = await connection.topic(self.state_topic, connection.deadline(None))
        except UnknownTopic:
            return []
        # Try the ids "0", "1" and so on, until one has been found for each partition.
        partition_of = KEY_HASHES[view.key_hash]
        partitions = len(view.partitions)
        ids: dict[int, str] = {}
        for number in count():
            ids.setdefault(partition_of(f"{JOB}{number}".encode(), partitions), str(number))
            if len(ids) == partitions:
                break
        return [ids[partition] for partition in range(partitions)]

    # --- workers ----------------------------------------------------------------------------------------

    async def begin_work(self) -> None:
        await self._allow_large_values()
        await self._create(None)

    def end_work(self) -> None:
        pass

    @asynccontextmanager
    async def open_worker(
        self, lane: str, concurrency: int, rate: float | None, fair: str | None, *, handlers: int
    ) -> AsyncIterator[LaneWorker]:
        await self._create(lane)
        topic = self.topic_of(lane)
        worker = self.client.worker(
            topic,
            group=topic,
            concurrency=concurrency,
            retries=LOST_WAITS,
            time_limit=None,
            rate=rate,
            fair=fair,
        )
        lane_worker = _ClusterWorker(worker)
        lane_worker.hold_at_most(handlers)
        async with worker:
            yield lane_worker


async def withdraw_unheld(client: Client, group: str, records: Iterable[Record[Any, Any]]) -> dict[str, bool]:
    """Cancel those of these messages that no worker holds. Returns their keys, each with whether the message
    may have run.
    """
    keys: dict[TopicPartition, dict[int, bytes]] = {}
    for record in records:
        keys.setdefault(TopicPartition(record.topic, record.partition), {})[record.offset] = record.key
    answers = await cancel_unheld(client.connection, group, keys, client.connection.deadline(None))
    return {
        keys[partition][offset].decode(): not never_ran
        for partition, settled in answers.items()
        for offset, never_ran in settled.items()
    }


def _unknown_topic_in(answer: bytes) -> str | None:
    """If an owner has refused a command because a topic is missing, return that topic."""
    if not answer.startswith(b'{"answer":"refused"'):  # other answers need not be decoded
        return None
    refused = decode_answer(answer)
    if isinstance(refused, Refused) and isinstance(error := refused.error, UnknownTopic):
        return error.topic
    return None


class _ClusterWorker:
    """The worker of a cluster, as a `LaneWorker`."""

    def __init__(self, worker: Worker[Any, Any]) -> None:
        source = worker._source  # noqa: SLF001 - it is not for programs
        source.let_acks_wait()
        self.run = worker.run
        self.health_problems = worker.troubles
        self.pause = source.pause
        self.flush = source.flush
        self.look_ahead = source.look_ahead
        self.hold_at_most = source.hold_at_most

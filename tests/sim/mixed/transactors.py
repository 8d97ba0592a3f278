"""Programs in whose transactions features meet: records of several polls of a group, messages of a queue,
records for several topics, changes of a table and scheduled messages. They also change their minds, take too
long, and take each other's ids.

    false-fence     a producer is fenced only if another one has asked for its id
    refused         a task that begins a transaction waits for those of other tasks
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from millpond.client import Client
from millpond.consumer import Consumer
from millpond.producer import Producer
from millpond.table import Table
from millpond.transaction import Transaction
from millpond.wire.errors import InvalidRequest, MillpondError, Outcome, ProducerFenced, TransactionAborted
from millpond.wire.records.record import Record
from millpond.worker import Message, Worker
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import POLL_SECONDS, SESSION_SECONDS, Phase, RunContext
from tests.sim.mixed.judge import judge_table
from tests.sim.mixed.model import Act, Entry, Subscription, Told, Topic
from tests.sim.mixed.readers import RETRIES
from tests.sim.mixed.writers import Writing

TIMEOUT_SECONDS: Final = 3.0
"""Of a transaction."""
TASKS: Final = 3
"""That share a producer, where some do."""


class ChangedMind(Exception):
    """The program aborts."""


@dataclass
class Tools:
    """What a program has open."""

    client: Client
    producer: Producer[Any, Any]
    consumer: Consumer[Any, Any] | None = None
    worker: Worker[Any, Any] | None = None
    table: Table[Any, Any] | None = None
    table_topic: Topic | None = None
    has_company: asyncio.Event = field(default_factory=asyncio.Event)
    """Lets a task that is outside of all transactions send with the producer."""


class Transactor(Writing):
    """A program whose transactions combine features.

    Its consumer's offsets get into a transaction in one of these ways.

    bound   the consumer is bound to the producer
    first   by `commit_offsets` at the start, after one poll
    last    by `commit_offsets` at the end, as in programs that come from Kafka
    """

    last_phase = Phase.FINISHING

    def __init__(
        self, context: RunContext, name: str, group: Subscription | None, queue: Subscription | None
    ) -> None:
        super().__init__(context, name)
        self._group, self._queue = group, queue
        self._offsets = self.knob("offsets", "bound", "bound", "first", "last")
        self._style = self.knob("style", "loop", "loop", "loop", "process", "tasks")
        self._id = name
        if context.producers_by_id and self.chance("takes an id", 0.3):
            self._id = self.random.choice(list(context.producers_by_id))

    @property
    def _may_work(self) -> bool:
        has_work = self.context.phase is Phase.BUSY or (self._group or self._queue) is not None
        return has_work and self.may_work(self._group) and self.may_work(self._queue)

    @property
    def _wants_worker(self) -> bool:
        """A queue on a topic that was compacted first is refused, which aborts every transaction that polls
        it. In the end the program goes on without that queue, since its group's records are still owed.
        """
        queue = self._queue
        if queue is None or self._group is None or self.context.phase is Phase.BUSY:
            return queue is not None
        topics = [topic for name in queue.topics for topic in self.model.living(name)]
        return not any(topic.is_compacted and queue.name not in topic.image.queues for topic in topics)

    async def once(self, client: Client) -> None:
        if not self._may_work:
            await self.rest(POLL_SECONDS)
            return
        self.context.producers_by_id[self._id] += 1
        try:
            async with AsyncExitStack() as stack:
                tools = await self._open(client, stack)
                company = asyncio.create_task(self._keep_company(tools))
                stack.push_async_callback(_end, company)
                await self._work(tools)
        except ProducerFenced:
            self._id = f"{self.name}.{self.model.now()}"  # or the two would take turns for ever
            raise

    async def _open(self, client: Client, stack: AsyncExitStack) -> Tools:
        enter = stack.enter_async_context
        producer = await enter(
            client.producer(transactional_id=self._id, transaction_timeout=TIMEOUT_SECONDS)
        )
        tools = Tools(client, producer)
        if "tables" in self.context.features and self.context.phase is Phase.BUSY:
            topic = tools.table_topic = self.known(client, self.random.choice(self.context.compacted))
            if topic is not None and topic.is_compacted:
                tools.table = await enter(client.table(topic.name))
        if self._queue is not None and self._wants_worker:
            worker = client.worker(
                *self._queue.topics,
                group=self._queue.name,
                **self.context.placing(self._queue.name, "fair"),
                concurrency=4 if self._style == "process" else 10,
                retries=RETRIES,
            )
            tools.worker = await enter(worker)
        if self._group is not None:
            options: dict[str, Any] = {
                "bound": {"producer": producer},
                "first": {"commit": "manual"},
                "last": {"commit": "manual"},
            }[self._offsets]
            consumer = client.consumer(
                *self._group.topics,
                group=self._group.name,
                session_timeout=SESSION_SECONDS,
                on_gap="warn",
                **options,
            )
            tools.consumer = await enter(consumer)
        return tools

    async def _keep_company(self, tools: Tools) -> None:
        while True:
            await tools.has_company.wait()
            tools.has_company.clear()
            await self.send_alone(tools.producer)

    async def _work(self, tools: Tools) -> None:
        is_bound = tools.consumer is not None and self._offsets == "bound"
        if self._style == "process" and self.context.phase is Phase.BUSY:
            if is_bound and tools.worker is None:
                return await self._process(tools, tools.consumer, self._group)
            if tools.worker is not None and tools.consumer is None:
                return await self._process(tools, tools.worker, self._queue)
        if self._style == "tasks" and tools.consumer is None and tools.worker is None:
            async with asyncio.TaskGroup() as tasks:
                for _ in range(TASKS):
                    tasks.create_task(self._loop(tools, TASKS))
            return None
        return await self._loop(tools, 1)

    async def _loop(self, tools: Tools, tasks: int) -> None:
        while self._may_work and (tools.worker is not None or not self._wants_worker):
            await self._transact(tools)
            if self.context.phase is Phase.BUSY:
                await self.rest(tasks * self.knob("transactor rests", 0.3))

    # --- one transaction --------------------------------------------------------------------------------

    async def _transact(self, tools: Tools) -> None:
        act, messages = self.model.act(self.name, is_transaction=True), list[Message[Any, Any]]()
        if tools.consumer is not None and (self._offsets == "first" or self.random.random() < 0.5):
            await self._poll(tools, act)
        told, has_begun = Told.UNKNOWN, False
        try:
            async with tools.producer.transaction() as transaction:
                has_begun = True
                await self._fill(tools, transaction, act, messages)
                act.ending_at = self.model.now()
            told = Told.DONE
        except ChangedMind:
            told = Told.NOT_DONE
        except MillpondError as error:
            is_in_doubt = act.ending_at <= self.model.now() and error.outcome is Outcome.UNKNOWN
            told = Told.UNKNOWN if is_in_doubt else Told.NOT_DONE
            self._judge_refusal(error, has_begun=has_begun)
            if not (has_begun and isinstance(error, TransactionAborted)):
                raise
            self.heard(error)
        finally:
            self.model.tell(act, told)
            self.world.count(f"transactions {told.value}")
        for message in messages:
            if message.outcome is None:
                message.release()
        if told is Told.DONE:
            self._look_at_table(tools, act)

    def _judge_refusal(self, error: MillpondError, *, has_begun: bool) -> None:
        if isinstance(error, ProducerFenced) and self.context.producers_by_id[self._id] == 1:
            raise Anomaly("false-fence", f"{self.name} is told {error!r}, and has its id alone")
        if isinstance(error, InvalidRequest) and not has_begun:
            raise Anomaly("refused", f"{self.name} is told {error!r}")

    async def _fill(
        self, tools: Tools, transaction: Transaction, act: Act, messages: list[Message[Any, Any]]
    ) -> None:
        if tools.consumer is not None and self._offsets == "first":
            await transaction.commit_offsets(tools.consumer)
        for _ in range(self.knob("polls", 1, 1, 2, 3)):
            if tools.consumer is not None and self._offsets != "first":
                await self._poll(tools, act)
            if tools.worker is not None and self._queue is not None:
                for message in await tools.worker.poll(10, self._patience):
                    messages.append(message)
                    self.model.did(self._queue, self.given(message), act)
                    transaction.ack(message)
            if self.context.phase is Phase.BUSY:
                await self._write(tools, transaction, act)
        if self.context.phase is Phase.BUSY:
            await self._stray(tools)
        if tools.consumer is not None and self._offsets == "last":
            await transaction.commit_offsets(tools.consumer)
        if self.context.phase is Phase.BUSY and self.chance("closes", 0.02):
            await asyncio.create_task(tools.producer.close())

    @property
    def _patience(self) -> float:
        return 0.1 if self.context.phase is Phase.BUSY else POLL_SECONDS

    async def _poll(self, tools: Tools, act: Act) -> None:
        assert tools.consumer is not None, "it reads"
        assert self._group is not None, "in a group"
        most = self.random.randint(1, 20) if self.context.phase is Phase.BUSY else 500
        for record in await tools.consumer.poll(most, self._patience):
            self.model.did(self._group, self.given(record, tools.consumer), act)

    async def _write(self, tools: Tools, transaction: Transaction, act: Act) -> None:
        steps = [step for feature, step in STEPS if feature in self.context.features]
        for _ in range(self.random.randint(1, 2)):
            await self.random.choice(steps)(self, tools, transaction, act)

    async def _stray(self, tools: Tools) -> None:
        """What programs do that they should not, or only seldom."""
        if self.chance("has company", 0.1):
            tools.has_company.set()
            await asyncio.sleep(0.05)
        if self.chance("lingers", 0.15):
            await asyncio.sleep(self.knob("lingers for", 0.3, 1.0, 2.0, 1.5 * TIMEOUT_SECONDS))
        if self.chance("aborts", 0.15):
            if self.random.random() < 0.7:
                await tools.producer.flush()
            raise ChangedMind

    def _look_at_table(self, tools: Tools, act: Act) -> None:
        topic = tools.table_topic
        if tools.table is not None and topic is not None and not topic.is_deleted:
            sent = [
                write for write in act.writes if not write.is_scheduled
            ]  # a broker writes the others, later
            own = [entry for write in sent for entry in write.entries if entry.log.topic is topic]
            judge_table(f"the table of {self.name}", topic, own, tools.table)

    # --- steps ------------------------------------------------------------------------------------------

    async def _enqueue(self, tools: Tools, _transaction: Transaction, act: Act) -> None:
        write, key, value = self.draft(act)
        await tools.producer.enqueue(write.topic, value, key=key)

    async def _send(self, _tools: Tools, transaction: Transaction, act: Act) -> None:
        write, key, value = self.draft(act)
        transaction.send(write.topic, value, key=key)

    async def _change_table(self, tools: Tools, transaction: Transaction, act: Act) -> None:
        if tools.table is None:
            return
        write, key, value = self.draft(act, tools.table.topic)
        write.table_key = key
        act.features.add("tables")
        if value is None:
            transaction.delete(tools.table, key)
        else:
            transaction.set(tools.table, key, value)

    async def _schedule(self, tools: Tools, _transaction: Transaction, act: Act) -> None:
        await self.schedule(tools.client, tools.producer, act)

    # --- in one call ------------------------------------------------------------------------------------

    async def _process(self, tools: Tools, source: Any, subscription: Subscription | None) -> None:
        """The program is not told how these transactions end. Each has a record, whose marker says it."""
        assert subscription is not None, "it is a member"
        acts: dict[Transaction, Act] = {}
        given = self.given if subscription.is_queue else self._watch_polls(source)

        async def handle(record: Record[Any, Any], transaction: Transaction) -> None:
            if transaction not in acts:
                acts[transaction] = self.model.act(self.name, is_transaction=True)
                await self._send(tools, transaction, acts[transaction])
                self.world.count("transactions of process")
            self.model.did(subscription, given(record), acts[transaction])
            await asyncio.sleep(self.random.uniform(0.0, 1.0 if subscription.is_queue else 0.1))

        processing = asyncio.create_task(tools.producer.process(source, handle))
        try:
            while self.context.phase is Phase.BUSY and self._may_work and not processing.done():
                await asyncio.wait((processing,), timeout=POLL_SECONDS)
        finally:
            try:
                await _end(processing)
            finally:
                for act in acts.values():
                    self.model.tell(act, Told.UNKNOWN)

    def _watch_polls(self, consumer: Any) -> Callable[[Record[Any, Any]], Entry]:
        """Judge records as the consumer's polls return them. The result looks up a record of the last poll.

        By the time a record reaches its handler, the consumer may be reading a new topic of the same name.
        """
        poll, entries = consumer.poll, dict[int, Entry]()

        async def watched_poll(max_records: int) -> list[Record[Any, Any]]:
            nonlocal entries
            records: list[Record[Any, Any]] = await poll(max_records)
            entries = {id(record): self.given(record, consumer) for record in records}
            return records

        consumer.poll = watched_poll
        return lambda record: entries[id(record)]


Step = Callable[[Transactor, Tools, Transaction, Act], Awaitable[None]]

STEPS: Final[tuple[tuple[str, Step], ...]] = (
    ("transactions", Transactor._enqueue),
    ("transactions", Transactor._send),
    ("tables", Transactor._change_table),
    ("schedules", Transactor._schedule),
)
"""What a transaction may do in runs that have the feature."""


async def _end(task: asyncio.Task[None]) -> None:
    """Cancel it, and raise what it has ended with otherwise."""
    task.cancel()
    await asyncio.wait((task,))
    with suppress(asyncio.CancelledError):
        task.result()

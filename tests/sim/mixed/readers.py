"""Programs that read without transactions: members of a group, workers, reports that stop at the end, and
tables.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from millpond._core.consumer.fetcher import OnGap
from millpond.client import Client
from millpond.consumer import Consumer
from millpond.wire.errors import CommitFenced, MillpondError, OffsetOutOfRange
from millpond.wire.records.record import Record, TopicPartition
from millpond.worker import Message
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import POLL_SECONDS, SESSION_SECONDS, Phase, Program, RunContext
from tests.sim.mixed.judge import acknowledged, judge_gap, judge_read, judge_table, judge_trimmed
from tests.sim.mixed.model import Entry, Log, Subscription, Told, Topic
from tests.sim.mixed.writers import Writing

RETRIES: Final = (0.1,) * 30
"""So many that no message becomes a dead letter."""
WORK_SECONDS: Final = 0.02


class Subscriber(Program):
    """It does each record at least once, together with the others."""

    last_phase = Phase.FINISHING

    def __init__(self, context: RunContext, name: str, subscription: Subscription) -> None:
        super().__init__(context, name)
        self.subscription = subscription
        self._act = self.model.act(name)
        self.model.tell(self._act, Told.DONE)

    async def do(self, entry: Entry) -> None:
        """Work on a record."""
        if self.context.phase is Phase.BUSY:
            await asyncio.sleep(self.random.uniform(0, 2 * self.knob("works for", WORK_SECONDS)))
        if not self.owner.is_dead:
            self.model.did(self.subscription, entry, self._act)


class Member(Subscriber):
    """It polls in a task. Now and then it cancels that, as a service does when it shuts down, and stays away
    for a while.
    """

    def __init__(self, context: RunContext, name: str, subscription: Subscription) -> None:
        super().__init__(context, name, subscription)
        self._commits_each = self.knob("commits each", False, False, True)

    async def once(self, client: Client) -> None:
        subscription = self.subscription
        on_gap: OnGap = "raise" if subscription.hears_of_gaps else "warn"
        if self.may_work(subscription):
            async with client.consumer(
                *subscription.topics,
                group=subscription.name,
                start="end" if subscription.starts_at_end else "beginning",
                on_gap=None if subscription.passes_trims else on_gap,
                commit="manual" if self._commits_each else "auto",
                commit_interval=0.3,
                session_timeout=SESSION_SECONDS,
            ) as consumer:
                await self._read_for_a_while(consumer)
        if self.context.phase is Phase.BUSY or not self.may_work(subscription):
            await self.rest(self.knob("stays away", 0.1, 2.0))

    async def _read_for_a_while(self, consumer: Consumer[Any, Any]) -> None:
        until = self.model.now() + self.knob("stays", 1.0, 4.0, 20.0) * self.random.uniform(0.5, 1.5)
        reading = asyncio.create_task(self._read(consumer))
        try:
            while self.may_work(self.subscription) and not reading.done():
                if self.context.phase is Phase.BUSY and self.model.now() >= until:
                    break
                await asyncio.wait((reading,), timeout=POLL_SECONDS)
        finally:
            reading.cancel()
            with suppress(asyncio.CancelledError):
                await reading

    async def _read(self, consumer: Consumer[Any, Any]) -> None:
        while True:
            try:
                records = await consumer.poll(20, POLL_SECONDS)
            except OffsetOutOfRange as gap:
                await self._pass_over(consumer, gap, self._judged(consumer, gap))
                continue
            for record, entry in [(record, self.given(record, consumer)) for record in records]:
                await self.do(entry)
                if self._commits_each:
                    with suppress(CommitFenced):
                        await consumer.commit(record)
            await self._note_beginning(consumer)

    async def _note_beginning(self, consumer: Consumer[Any, Any]) -> None:
        """A member that has read all partitions has committed: the cluster knows where the group began."""
        topics = [topic for topic in self.model.living() if topic.main.name in self.subscription.topics]
        wanted = {(topic.name, log.number) for topic in topics for log in topic.logs}
        if self.subscription.began_at > self.model.now() and wanted == set(consumer.assignment):
            await consumer.commit()
            self.subscription.began_at = min(self.subscription.began_at, self.model.now())

    def _judged(self, consumer: Consumer[Any, Any], gap: OffsetOutOfRange) -> Log:
        """Judge a gap, and return its log."""
        cursor = consumer._fetcher.cursors.get(TopicPartition(gap.topic, gap.partition))
        if cursor is None or gap.offset >= gap.log_start:
            raise gap
        log = self.model.topics[cursor.topic_id].logs[gap.partition]
        judge_gap(self.subscription, log, range(gap.offset, gap.log_start))
        self.world.count("gaps")
        return log

    async def _pass_over(self, consumer: Consumer[Any, Any], gap: OffsetOutOfRange, _log: Log, /) -> None:
        await consumer.seek(gap.topic, gap.partition, offset=gap.log_start)


class QueueWorker(Subscriber):
    """A worker whose handler acknowledges by returning."""

    def __init__(self, context: RunContext, name: str, subscription: Subscription) -> None:
        super().__init__(context, name, subscription)
        self.options: dict[str, Any] = {"concurrency": 5, "retries": RETRIES}

    async def once(self, client: Client) -> None:
        subscription = self.subscription
        if not self.may_work(subscription):
            await self.rest(POLL_SECONDS)
            return
        async with client.worker(*subscription.topics, group=subscription.name, **self.options) as worker:
            running = asyncio.create_task(worker.run(self._handle))
            while self.may_work(subscription) and not running.done():
                await asyncio.wait((running,), timeout=POLL_SECONDS)
            await worker.close()
            await running

    async def _handle(self, message: Message[Any, Any]) -> None:
        try:
            entry = self.given(message)
        except Anomaly as found:  # the worker would take it for a failure of the message
            self.world.client_failed(self.owner, found)
        else:
            await self.do(entry)


async def report(
    program: Program,
    client: Client,
    topic: Topic,
    is_owed: Callable[[Entry], bool] = lambda _entry: True,
    **bounds: Any,
) -> dict[Entry, Record[Any, Any]]:
    """Read a topic with its priorities, up to its end or within `bounds`. Raises Anomaly."""
    began_at = program.model.now()
    promised = [it for each in program.model.with_priorities(topic) for it in acknowledged(each, began_at)]
    got: dict[Entry, Record[Any, Any]] = {}
    async with client.consumer(
        topic.name,
        on_gap="warn",
        buffer_bytes=program.knob("buffer", 2000, 1 << 20),
        **{"stop": "end"} | bounds,
    ) as made:
        async for record in made:
            entry = program.given(record, made)
            if entry in got:
                raise Anomaly("duplicate", f"{program.name} is given {entry} again")
            got[entry] = record
            if program.context.phase is Phase.BUSY and program.chance("dawdles", 0.03):
                await asyncio.sleep(0.5)
    if not topic.is_deleted:
        owed = [entry for entry in promised if is_owed(entry) and not _was_replaced_by_lost(entry, began_at)]
        judge_read("short-read", program.name, owed, got)
        program.world.count("reports")
    return got


def _was_replaced_by_lost(entry: Entry, since: float) -> bool:
    """Whether the old leader may have compacted it away for a record that was lost during the reading."""
    log = entry.log
    return log.topic.is_compacted and any(each.lost_at > since for each in log.lost_after(entry))


class Reporter(Program):
    """It reads one topic after the other up to its end."""

    async def once(self, client: Client) -> None:
        await self.rest(self.knob("reporter rests", 2.0))
        topic = self.known(client, self.random.choice(list(self.context.topics)))
        if topic is not None and self.goes_on:
            await report(self, client, topic)


class TableClient(Writing):
    """It has a table, which it changes, and lets catch up with what others have written."""

    async def once(self, client: Client) -> None:
        await self.rest(0.5)
        topic = self.known(client, self.random.choice(self.context.compacted))
        if topic is None or not topic.is_compacted:
            return
        began_at = self.model.now()
        promised = acknowledged(topic, began_at)
        async with client.table(topic.name) as table:
            while not topic.is_deleted:
                judge_table(self.name, topic, promised, table)
                if table:
                    topic.features.add("tables")
                await self.rest(0.7)
                if not self.goes_on or self.chance("opens the table again", 0.2):
                    return
                if self.chance("tabler sets", 0.5):
                    promised = await self._change(table)
                else:
                    began_at = self.model.now()
                    promised = acknowledged(topic, began_at)
                    await self._catch_up(client, topic, table)

    async def _catch_up(self, client: Client, topic: Topic, table: Any) -> None:
        epochs = [state.leader_epoch for state in topic.image.partitions]
        starts = await client.admin.list_offsets(topic.name, at="beginning")
        await table.catch_up()
        # A new leader may still have what the last one was deleting.
        if not topic.is_deleted and epochs == [state.leader_epoch for state in topic.image.partitions]:
            judge_trimmed(self.name, topic, {key.partition: at for key, at in starts.items()}, table)

    async def _change(self, table: Any) -> list[Entry]:
        act = self.model.act(self.name)
        write, key, value = self.draft(act, table.topic)
        try:
            await (table.delete(key) if value is None else table.set(key, value))
        except MillpondError as error:
            self.model.tell(act, Told.by(error))
            raise
        self.model.tell(act, Told.DONE)
        return write.entries

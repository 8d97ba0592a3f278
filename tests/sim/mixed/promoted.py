"""Judges a promoted standby: it is one moment of its source, and its work goes on from there.

standby-lacks       it has every topic and record that was acknowledged before its moment
standby-hole        and every record of a log before its last one, but for transactions that ended later
standby-differs     and nothing else, nor at another offset, nor what is not committed
torn-backup, backup-revives
                    as for a snapshot
standby-skips       a group's position is not past a record that no member has done
standby-schedule    a message that was scheduled before the moment comes once, as does a cron run
standby-letter      a message with a dead letter is not in its queue too, and a refused one is in one of them
letter-twice        nor does it get a second letter (`queues`)
wrong-sum, restored-twice, restored-never
                    the books of the bank hold (`ledger`)
job-unfinished, job-lost, step-changed
                    orders from before the moment end there, and keep their steps (`orders`)
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Container, Iterator
from math import inf
from typing import Any, Final, NamedTuple

from millpond._core.queue_topics import dead_letter, place_of
from millpond.client import Client
from millpond.wire.companions import DEAD_LETTERS, DUE, EXPIRES
from millpond.wire.errors import UnknownGroup
from tests.sim.cluster.world import Anomaly, World
from tests.sim.mixed import cron, ledger, orders
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.judge import acknowledged, judge_deleted, judge_read, judge_whole
from tests.sim.mixed.model import EXPIRING, Backup, Entry, Subscription, Told, Topic, Write, name_of
from tests.sim.mixed.queues import inspect_letters
from tests.sim.mixed.standby_state import may_be_sending

WHO: Final = "the standby"
FIRING_SECONDS: Final = 8.0
"""For which scheduled messages are waited for. A source's clock may have put them off for days."""
ON_ITS_WAY_SECONDS: Final = 0.5
LETTERS_SECONDS: Final = 10.0
"""For which the standby may write the letters of messages that were dead at the moment."""
LISTED_MAX: Final = 10_000


class Promotion(NamedTuple):
    """The standby has all that was acknowledged before `moment_at`, and nothing from after `ended_at`."""

    moment_at: float
    ended_at: float


def orders_as_of(context: RunContext, time: float) -> orders.AppHistory | None:
    """Return the orders that a standby has to finish, or None in a run without tasks."""
    customers = (each for each in context.programs if isinstance(each, orders.Customer))
    return next((customer.app_history.as_of(time) for customer in customers), None)


def go_on_with_orders(
    context: RunContext, cluster: World, app_history: orders.AppHistory | None
) -> list[Program]:
    """Start the programs that finish orders in a promoted cluster."""
    if app_history is None:
        return []
    programs: list[Program] = [
        orders.OrderWorker(context, f"clerk in {cluster.domain}", app_history),
        orders.Approver(context, f"approver in {cluster.domain}", app_history),
    ]
    for program in programs:
        program.neighbour = cluster
    return programs


class StandbyChecker(Program):
    """It reads the promoted standby, and lets workers run there."""

    last_phase = Phase.FINISHING

    def __init__(
        self, context: RunContext, cluster: World, promotion: Promotion, app_history: orders.AppHistory | None
    ) -> None:
        super().__init__(context, "examiner")
        self.neighbour = cluster
        self._promotion = promotion
        self._has_judged_books = "ledger" not in context.features
        context.awaited_in_standby.append(self._outstanding)
        go_on_with_orders(context, cluster, app_history)
        if app_history is not None:
            context.awaited_in_standby.append(app_history.outstanding)

    def _outstanding(self) -> list[Anomaly]:
        return [] if self.stopping else [Anomaly("stuck", "the standby cannot be read")]

    async def once(self, client: Client) -> None:
        assert self.neighbour is not None, "it is set at the start"
        if self.context.phase is Phase.BUSY or not self.neighbour.is_whole():
            await asyncio.sleep(0.25)
            return
        if not self._has_judged_books:
            self._has_judged_books = True  # that does the jobs, and so cannot be repeated
            await ledger.judge_books(client, WHO)
        present = [topic.name for topic in await client.admin.list_topics()]
        names = sorted({topic.name for topic in self.model.topics.values()} & {*present})
        waiting = [name for name in names if not await self._has_fired(client, name)]
        await asyncio.sleep(ON_ITS_WAY_SECONDS)
        backups = {}
        for name in sorted({topic.name for topic in self.model.topics.values()}):
            records = await _read(client, name) if name in names else None
            partitions = (await client.admin.describe_topic(name)).partitions if name in names else ()
            backup = self._judge_topic(name, records, [each.log_start for each in partitions])
            if backup is not None and records is not None:
                backups[backup.topic] = backup
                await self._judge_positions(client, backup)
                await self._judge_letters(client, backup)
                self._judge_scheduled(backup.topic, records, has_fired=name not in waiting)
        judge_whole(WHO, backups)
        self.world.count("standbys judged")
        self.stopping = True

    async def _has_fired(self, client: Client, name: str) -> bool:
        until = self._promotion.ended_at + FIRING_SECONDS
        assert self.neighbour is not None, "it is set at the start"
        while True:
            is_waiting = any(not each.cron for each in await client.admin.list_scheduled(name))
            if not is_waiting and not may_be_sending(self.neighbour):  # no list has those on their way
                return True
            if self.model.now() > until:
                return False
            await asyncio.sleep(0.5)

    def _judge_topic(self, name: str, records: list[Any] | None, starts: list[int]) -> Backup | None:
        """Return what the standby has of the source's topic, unless that was replaced around the moment."""
        moment_at, ended_at = self._promotion
        topic = next(
            (
                each
                for each in self.model.topics.values()
                if each.name == name and each.made_at < moment_at and each.deleted_at > ended_at
            ),
            None,
        )
        if topic is None:
            return None
        if records is None:
            if any(acknowledged(topic, moment_at)):
                raise Anomaly("standby-lacks", f"{WHO} lacks {topic}")
            return None
        entries = {(entry.log.number, entry.offset): entry for entry in self._copied(topic, records)}
        got = set(entries.values())
        last_offsets = {entry.log: entry.offset for entry in entries.values()}
        # The source may have lacked a record at the moment that it had lost, and has got back since.
        promised = [it for it in acknowledged(topic, moment_at) if it.at < moment_at or not it.log.was_cut]
        owed = {entry.write.act for entry in (*promised, *got)}
        removed = dict.fromkeys(_removed_since(topic, records, entries, starts))
        gone = [entry for entry in removed if entry.write.act in owed]
        judge_deleted(WHO, [entry for entry in promised if entry not in gone], got)
        entries |= {(entry.log.number, entry.offset): entry for entry in gone}
        got.update(gone)
        judge_read("standby-lacks", WHO, promised, got)
        for log in topic.logs:
            last = last_offsets.get(log, -1)
            alone = [entry for entry in log.entries.values() if entry.part is None and entry.offset < last]
            alone = [entry for entry in alone if entry not in removed and not _may_be_its_own(entry.write)]
            judge_read("standby-hole", WHO, alone if not log.was_cut else (), got)
        return Backup(WHO, topic, moment_at, entries, ())

    def _copied(self, topic: Topic, records: list[Any]) -> Iterator[Entry]:
        """Yield the source's entry of each record, except those that the standby has written itself."""
        for record in records:
            write = self.model.writes.get(name_of(record.key, record.value))
            may_be_its_own = record.key in EXPIRING if write is None else _may_be_its_own(write)
            try:
                entry = self.model.find(WHO, topic.id, record)
            except Anomaly as found:
                if may_be_its_own:
                    continue
                raise Anomaly("standby-differs", found.detail) from None
            if may_be_its_own and entry.stored_at > self._promotion.moment_at:
                continue  # both clusters may have written it at the same offset
            if not (entry.is_visible or entry.write.act.is_torn):
                raise Anomaly("standby-differs", f"{WHO} has {entry}, which is not committed")
            yield entry

    async def _judge_positions(self, client: Client, backup: Backup) -> None:
        for subscription in self.model.subscriptions:
            if (
                subscription.is_queue
                or subscription.starts_at_end
                or backup.topic.name not in subscription.topics
            ):
                continue
            try:
                offsets = (await client.admin.describe_group(subscription.name)).offsets
            except UnknownGroup:
                continue
            committed = {
                each.partition: each.committed for each in offsets if each.topic == backup.topic.name
            }
            for (number, offset), entry in backup.entries.items():
                if offset < (committed.get(number) or 0) and _is_skipped(subscription, entry, backup):
                    raise Anomaly(
                        "standby-skips", f"{subscription.name} is at {committed}, and has not done {entry}"
                    )

    async def _judge_letters(self, client: Client, backup: Backup) -> None:
        topic = backup.topic
        has_lost = any(log.was_cut for log in topic.logs) or self.model.letters_lost_at > -inf
        if "letters" not in self.context.features or has_lost or topic.restored_from is not None:
            return
        for subscription in self.model.subscriptions:
            if not subscription.refused or topic.name not in subscription.topics:
                continue
            dead = await _dead_places(client, topic.name, subscription.name)
            try:
                pending = await _pending_places(client, topic.name, subscription.name)
            except UnknownGroup:  # it began after the moment
                pending = set(backup.entries)
            if twice := dead & pending:
                raise Anomaly(
                    "standby-letter", f"{subscription.name} still has {min(twice)} of {topic}, which is dead"
                )
            owed = {
                place
                for place, entry in backup.entries.items()
                if entry in subscription.refused
                and not subscription.done.get(entry)
                and entry.offset >= entry.log.start
            }
            until = self.model.now() + LETTERS_SECONDS
            while lost := owed - pending - await _dead_places(client, topic.name, subscription.name):
                if topic.is_compacted or topic.image.config.retention_bytes is not None:
                    break
                if self.model.now() > until:
                    raise Anomaly("standby-letter", f"{subscription.name} has lost {min(lost)} of {topic}")
                await asyncio.sleep(ON_ITS_WAY_SECONDS)
            self.world.count(f"queues in standbys with dead letters: {bool(dead)}")
        await asyncio.sleep(ON_ITS_WAY_SECONDS)
        await inspect_letters(self.model, client, topic)

    def _judge_scheduled(self, topic: Topic, records: list[Any], *, has_fired: bool) -> None:
        if topic.restored_from is not None or any(log.was_cut for log in topic.logs):
            return
        self._judge_runs(records)
        found = Counter(name_of(record.key, record.value) for record in records)
        keeps_all = not topic.is_compacted and not any(log.start for log in topic.logs)
        keeps_all &= topic.image.config.retention_bytes is None
        for write in self.model.writes.values():
            if not write.is_scheduled or write.recurs_until or write.topic_id != topic.id:
                continue
            is_lost = has_fired and keeps_all and self._is_promised(write) and not found[write.name]
            is_repeated = found[write.name] > 1
            if is_lost or is_repeated or (found[write.name] and write.act.counts is False):
                raise Anomaly("standby-schedule", f"{WHO} has {write} {found[write.name]} times")

    def _judge_runs(self, records: list[Any]) -> None:
        if "wrong clock" in self.context.faults:
            return
        runs = Counter(record.headers[DUE] for record in records if record.key == cron.ID.encode())
        if repeated := [due for due, count in runs.items() if count > 1]:
            raise Anomaly("standby-schedule", f"{WHO} has several runs that were due at {repeated}")

    def _is_promised(self, write: Write) -> bool:
        is_done = write.act.told is Told.DONE and write.act.told_at < self._promotion.moment_at
        return is_done and write.cancelled is Told.NOT_DONE


def _removed_since(
    topic: Topic, records: list[Any], copied: Container[tuple[int, int]], starts: list[int]
) -> Iterator[Entry]:
    """Yield the source's records that the standby's own retention or compaction may have removed.

    A key that expires gets a tombstone, which compaction may remove too.
    """
    own = [record for record in records if (record.partition, record.offset) not in copied]
    replaced = {(record.partition, record.key): record.offset for record in own if topic.is_compacted}
    for entry in (entry for log in topic.logs for entry in log.entries.values()):
        place = entry.log.number, entry.key
        if topic.is_compacted and EXPIRES in entry.headers:
            replaced[place] = max(replaced.get(place, 0), entry.offset + 1)
    has_retention = topic.image.config.retention_bytes is not None
    for log, start in zip(topic.logs, starts, strict=False):
        for entry in log.entries.values():
            is_replaced = entry.offset < replaced.get((log.number, entry.key), 0)
            is_gone = is_replaced or (has_retention and entry.offset < start)
            if is_gone and (log.number, entry.offset) not in copied:
                yield entry


def _may_be_its_own(write: Write) -> bool:
    """Whether brokers make this write by themselves: a scheduled message, or the deletion of a key."""
    return write.is_scheduled or write.name in {name_of(key, None) for key in EXPIRING}


def _is_skipped(subscription: Subscription, entry: Entry, backup: Backup) -> bool:
    log = entry.log
    may_be_gone = entry.offset < log.start or log.was_cut or backup.topic.is_compacted
    return not (may_be_gone or any(subscription.done.get(each) for each in entry.lineage()))


async def _dead_places(client: Client, topic: str, group: str) -> set[tuple[int, int]]:
    """Return the partitions and offsets of the messages that have a dead letter."""
    if topic + DEAD_LETTERS not in {each.name for each in await client.admin.list_topics()}:
        return set()
    letters = [dead_letter(record) for record in await _read(client, topic + DEAD_LETTERS)]
    places = [place_of(letter.id) for letter in letters if letter is not None and letter.group == group]
    return {(key.partition, offset) for key, offset in filter(None, places)}


async def _pending_places(client: Client, topic: str, group: str) -> set[tuple[int, int]]:
    """The same for unsettled messages. Those that wait come first, since they become ready."""
    found = await client.admin.peek(topic, group, state="waiting", limit=LISTED_MAX)
    found += await client.admin.peek(topic, group, state="leased", limit=LISTED_MAX)
    found += await client.admin.peek(topic, group, state="ready", limit=LISTED_MAX)
    return {(each.record.partition, each.record.offset) for each in found if each.record.topic == topic}


async def _read(client: Client, topic: str) -> list[Any]:
    """Return a topic's own records. Its priority topics are judged under their names."""
    async with client.consumer(topic, stop="end") as consumer:
        return [record async for record in consumer if record.topic == topic]

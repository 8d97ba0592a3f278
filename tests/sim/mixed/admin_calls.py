"""A program that makes the calls of administrators that no other feature needs, and checks their answers.

wrong-answer    an answer agrees with what this program has done before, or with the metadata

A check changes only things with a name of its own, so a request that arrives late disturbs no later check.
A check may use a new feature: `AdminCaller` expects its rejection while a broker holds the feature level.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from typing import Any, Final

from millpond import gateways
from millpond._transport.admin.groups import list_groups
from millpond._transport.admin.work import list_page
from millpond._transport.backup.calls import has_arrived
from millpond._transport.producer import scheduling
from millpond.client import Client
from millpond.errors import Unauthenticated
from millpond.v1 import produce_pb2
from millpond.wire.errors import InvalidConfig, InvalidRequest, MillpondError, TransactionAborted
from millpond.wire.names import DEBEZIUM_HEARTBEATS
from millpond.wire.records.record import TopicPartition
from millpond_broker.replication import log_maintenance
from tests.sim.cluster.nemesis import BAD_DISKS
from tests.sim.cluster.provider import URL, SimulatedProvider, name_at
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Program, RunContext
from tests.sim.mixed.watch import SHORT_LIVED, UNWATCHED

TOPIC: Final = DEBEZIUM_HEARTBEATS + UNWATCHED + "sights"
"""It begins with two underscores, and has to behave as any other topic."""
CONFIG: Final[dict[str, Any]] = {
    "flush_interval_ms": 500,
    "segment_ms": 60_000,
    "compaction_dirty_percent": 40,
    "compaction_lag_ms_min": 10,
    "key_hash": "crc32",
    "keys_max": 1000,
    "compression": "gzip",
    "catch_up_rate": 1 << 30,
}
TOPICS: Final = {
    TOPIC: {"partitions": 1, "config": CONFIG},
    SHORT_LIVED: {"partitions": 1, "config": {"retention_ms": 1000, "segment_ms": 1000}},
}
EXPIRY_SECONDS: Final = 5.0
"""Within this time, retention has deleted what no queue needs from SHORT_LIVED."""
ROUND_SECONDS: Final = 0.5
"""Between two rounds of log maintenance."""
CHECKS: Final = (
    "topic",
    "declaration",
    "growth",
    "queue",
    "reruns",
    "group",
    "repairs",
    "schedule",
    "transaction",
    "figures",
    "events",
    "load",
    "access",
    "issuer",
    "rights",
    "leaders",
    "damage",
    "schemas",
    "ids",
)


def _check(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Anomaly("wrong-answer", f"{what} is {found!r}, and not {expected!r}")


def begin(context: RunContext) -> None:
    """Start the programs."""
    AdminCaller(context)
    StoppedGroup(context, "stopped group")


class StoppedGroup(Program):
    """Rule Q12: retention waits for a queue without workers, but only until the queue's TTL."""

    async def once(self, client: Client) -> None:
        expires = self.world.seed % 2 == 0
        await client.admin.alter_queue(SHORT_LIVED, "stopped", ttl=1 if expires else 365 * 86_400)
        async with client.producer() as producer:
            ack = await producer.send(SHORT_LIVED, b"reading")
        # Rounds visit idle partitions in turn. One visit asks for the queue's state, and the next deletes.
        partitions = sum(len(topic.partitions) for topic in self.world.image.topics.values())
        rounds = 2 * (partitions // log_maintenance.IDLE_PARTITIONS)
        await asyncio.sleep(EXPIRY_SECONDS + rounds * ROUND_SECONDS)
        (start,) = (await client.admin.list_offsets(SHORT_LIVED)).values()
        if self.context.is_faultless or not expires:
            _check("whether retention has deleted a backlog", start > ack.offset, expires)
        self.stopping = True


class AdminCaller(Program):
    """It makes each of its checks once, in any order."""

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "tourist")
        self._numbers = count()
        self._provider = SimulatedProvider()
        context.patches.enter_context(self._provider.installed())
        self._checks = self.random.sample(CHECKS, len(CHECKS))

    async def once(self, client: Client) -> None:
        await self.rest(self.knob("admin caller rests", 0.4))
        check = self._checks[-1]
        try:
            await getattr(self, f"_check_{check}")(client, f"sight{next(self._numbers)}")
        except MillpondError as error:
            if self.is_held_back(error):  # let the other checks run first: a fault may end the hold
                self.world.count("admin checks held back")
                self._checks.insert(0, self._checks.pop())
            elif self.context.is_faultless:
                raise Anomaly("wrong-answer", f"the check {check} ends with {error!r}") from None
            raise
        self.world.count(f"admin checks: {check}")
        self._checks.pop()
        self.stopping = not self._checks

    async def _check_topic(self, client: Client, name: str) -> None:
        known = {setting.name for setting in await client.admin.topic_settings()}
        _check("what the list of settings lacks", CONFIG.keys() - known, set())
        config = (await client.admin.describe_topic(TOPIC)).config
        _check(
            "the settings", {key: str(config[key]) for key in CONFIG}, {k: str(v) for k, v in CONFIG.items()}
        )
        async with client.producer() as producer:
            ack = await producer.send(TOPIC, name.encode() * 100)
        async with client.consumer(TOPIC, stop="end") as consumer:
            values = {record.offset: record.value async for record in consumer}
        _check("a record that was compressed", values.get(ack.offset), name.encode() * 100)

    async def _check_declaration(self, client: Client, name: str) -> None:
        """Rule 81: a declaration is accepted if the topic has had its value, and only then."""
        topic = UNWATCHED + name
        declare = partial(client.admin.create_topic, topic, partitions=1, exist_ok=True)
        await declare(config={"keys_max": 1})
        await client.admin.alter_topic(topic, config={"keys_max": 2})
        for keys_max in (1, 2, 3):
            is_accepted = False
            with suppress(InvalidConfig):
                is_accepted = bool(await declare(config={"keys_max": keys_max}))
            _check(f"whether keys_max={keys_max} can be declared", is_accepted, keys_max != 3)
        await client.admin.delete_topic(topic)

    async def _check_growth(self, client: Client, name: str) -> None:
        """Rule 82: a topic grows until it has a keyed record."""
        topic = UNWATCHED + name
        await client.admin.create_topic(topic, partitions=1)
        async with client.producer() as producer:
            await producer.send(topic, b"plain")
            await client.admin.alter_topic(topic, partitions=2)
            await producer.send(topic, b"keyed", key=name.encode())
        with suppress(InvalidRequest):
            await client.admin.alter_topic(topic, partitions=3)
        _check("the number of partitions", len((await client.admin.describe_topic(topic)).partitions), 2)
        await client.admin.delete_topic(topic)

    async def _check_queue(self, client: Client, name: str) -> None:
        async with client.producer() as producer:
            ack = await producer.send(TOPIC, b"job", key=name.encode())
        settings = (await client.admin.alter_queue(TOPIC, name, ttl=86_400, rate=100)).settings
        _check("ttl and rate", (settings.ttl, settings.rate), (86_400, 100))
        ready = [each.record.offset for each in await client.admin.peek(TOPIC, name)]
        _check("whether a new message is listed", ack.offset in ready, True)
        place, deadline = TopicPartition(TOPIC, 0), client.connection.deadline(None)
        page = await list_page(
            client.connection,
            name,
            place,
            state="ready",
            start=ack.offset,
            limit=1,
            reason="",
            deadline=deadline,
        )
        _check("the page that begins at it", [each.offset for each in page], [ack.offset])
        await client.admin.purge(TOPIC, name)
        left = [each.record.offset for each in await client.admin.peek(TOPIC, name)]
        _check("whether a purged message is listed", ack.offset in left, False)
        queue = TOPIC, f"{name}-ordered"
        await client.admin.alter_queue(*queue, order="key", on_dead="pause", depth_per_key=1_000_000)
        await client.admin.pause_queue(*queue, keys=[b"acme"])
        _check("the paused keys", await client.admin.paused_keys(*queue), [b"acme"])
        unfailed = f"{TOPIC}-0-{ack.offset}"
        _check("a skip without a failure", await client.admin.skip_message(*queue, id=unfailed), False)

    async def _check_reruns(self, client: Client, name: str) -> None:
        """Rules Q24 and Q10: no delay outlasts a retry, and a replay reopens a purged message."""
        admin = client.admin
        async with client.producer() as producer:
            ack = await producer.send(TOPIC, b"job", key=name.encode())
        async with client.worker(TOPIC, group=name) as worker:
            for message in await worker.poll(timeout=5):
                await message.nack(delay=86_400, reason=name)
        await admin.retry_now(TOPIC, name)
        await asyncio.sleep(self.random.random() / 2)  # the leader may change
        due = [it.id for it in await admin.peek(TOPIC, name, state="waiting", reason=name)]
        _check("what still waits after a retry", due, [])
        await admin.purge(TOPIC, name)
        await admin.replay(TOPIC, name, since=datetime(2001, 1, 1, tzinfo=UTC))
        if self.context.is_faultless:  # otherwise a repeated purge may arrive late
            ready = [it.record.offset for it in await admin.peek(TOPIC, name)]
            _check("whether a replayed message is listed", ack.offset in ready, True)

    async def _check_group(self, client: Client, name: str) -> None:
        place = TopicPartition(TOPIC, 0)
        await gateways.set_offsets(client, name, {place: gateways.GroupOffset(0)})
        offsets = (await client.admin.describe_group(name)).offsets
        _check("the offsets of a new group", [each.committed for each in offsets], [0])
        listed = {it.group for it in await client.admin.list_groups()}
        if (
            name not in listed and not self.context.is_faultless
        ):  # it may have no coordinator now: wait for one
            connection = client.admin._connection
            listed = {it.group for it in await list_groups(connection, connection.deadline(None), whole=True)}
        _check("whether it is listed", name in listed, True)
        await client.admin.delete_group(name)
        _check(
            "whether it is still listed", name in {it.group for it in await client.admin.list_groups()}, False
        )

    async def _check_repairs(self, client: Client, name: str) -> None:
        """Rules G12 to G14: a running member follows a pause, a reset and a skip."""
        admin = client.admin
        async with client.producer() as producer:
            first, second = [(await producer.send(TOPIC, b"job", key=name.encode())).offset for _ in range(2)]
        async with client.consumer(TOPIC, group=name) as consumer:
            await admin.pause_group(name)
            _check("the state of a paused group", (await admin.describe_group(name)).state, "paused")
            await admin.reset_offsets(name, TOPIC, to=first)
            await admin.skip_record(name, TOPIC, partition=0, offset=first)
            _check("what a paused member gets", await consumer.poll(1, timeout=0.1), [])
            await admin.resume_group(name)
            offsets = [record.offset for record in await consumer.poll(1, timeout=5)]
            if self.context.is_faultless:  # otherwise a log may have lost these records
                _check("the record after a skipped one", offsets, [second])

    async def _check_schedule(self, client: Client, name: str) -> None:
        async with client.producer() as producer:
            await producer.schedule(TOPIC, b"replaced", delay=30 * 86_400, id=name)
            seen = await client.admin.find_scheduled(TOPIC, name)
            await producer.schedule(TOPIC, b"later", delay=30 * 86_400, id=name)
            if seen is not None:
                is_cancelled = await producer.cancel(TOPIC, name, if_version=seen.version)
                _check("whether an old version cancels its replacement", is_cancelled, False)
        _check("whether it is found", await client.admin.find_scheduled(TOPIC, name) is not None, True)
        _check(
            "whether it is listed", name in {it.id for it in await client.admin.list_scheduled(TOPIC)}, True
        )
        scanned = await client.admin.scan_scheduled(TOPIC)
        _check("whether a scan has it", name in {it.id for it in scanned.items}, True)
        recent, _ = await scheduling.scan_recent(client.connection, TOPIC, None, 0)
        _check("whether it is among the recent ones", name in {it.id for it in recent}, True)
        cancelled = await scheduling.cancel_many(client.connection, TOPIC, [name, f"{name}-absent"])
        _check("what a bulk cancellation has cancelled", cancelled, {name})
        if self.context.is_faultless:  # otherwise a repeated request to schedule it may arrive late
            _check("whether it is still found", await client.admin.find_scheduled(TOPIC, name), None)

    async def _check_transaction(self, client: Client, name: str) -> None:
        with suppress(TransactionAborted):
            async with client.producer(transactional_id=name) as producer, producer.transaction():
                await producer.send(TOPIC, name.encode())
                listed = {each.transactional_id for each in await client.admin.list_transactions()}
                if self.context.is_faultless:  # or it may have ended
                    _check("whether an open transaction is listed", name in listed, True)
                await client.admin.abort_transaction(name)
            raise Anomaly("wrong-answer", "a transaction commits after it was aborted")

    async def _check_figures(self, client: Client, _name: str) -> None:
        figures = await client.admin.measure(queues=False, groups=False)
        if figures.complete:
            _check("whether the topic is measured", TOPIC in {each.name for each in figures.topics}, True)
        history = await client.admin.history()
        for name, series in history.series.items():
            _check(f"the length of the series {name}", len(series), len(history.times))

    async def _check_events(self, client: Client, _name: str) -> None:
        """Between gaps, each change of a partition starts from the state that the previous one left."""
        states: dict[tuple[str, int], tuple[int, Any]] = {}
        for event in await client.admin.events(limit=1000):
            if event.kind == "gap" or len(event.partitions) < event.partition_count:
                states.clear()
            for change in event.partitions:
                key = change.topic, change.partition
                index, state = states.get(key, (event.index, None))
                if index < event.index and change.topic in TOPICS:  # others may be deleted and recreated
                    before = change.old_leader, set(change.old_isr)
                    _check(f"the state of {key} before index {event.index}", before, state)
                states[key] = event.index, (change.new_leader, set(change.new_isr))

    async def _check_load(self, client: Client, _name: str) -> None:
        load = await client.admin.load()
        _check("brokers both measured and silent", {it.id for it in load.brokers} & set(load.silent), set())
        for broker in load.brokers:
            ids = [each.client_id for each in broker.clients or ()]
            _check(f"the rows of broker {broker.id}'s clients", len(ids), len(set(ids)))

    async def _check_access(self, client: Client, name: str) -> None:
        admin = client.admin
        _check("whether the cluster is secured", (await admin.identify()).secured, False)
        token = await admin.create_token(name)
        _check("whether a token is stored", name in {it.name for it in await admin.list_tokens()}, True)
        await admin.revoke_token(token)
        await admin.create_user(name, "a password for " + name)
        _check("whether a user is stored", name in await admin.list_users(), True)
        await admin.delete_user(name)
        _check("whether it is still stored", name in await admin.list_users(), False)

    async def _check_issuer(self, client: Client, name: str) -> None:
        """Rules A1 and A2: a new key may have to wait, but no broker that knows the issuer refuses it."""
        admin = client.admin
        for left in await admin.list_issuers():
            await admin.remove_issuer(left.name)
        await admin.add_issuer(name, URL, audience=name)
        key = len(self._provider.published)
        self._provider.published.append(key)
        for host in list(self.context.world.hosts.values()):
            if host.broker is not None and name in host.broker.metadata().access.issuers:
                try:
                    _check("the caller with a new key", await name_at(host.broker, key, name), f"{name}:ann")
                except Unauthenticated as error:
                    raise Anomaly("wrong-answer", f"a new key is refused: {error}") from None
        await admin.remove_issuer(name)
        _check("whether it is still stored", name in {it.name for it in await admin.list_issuers()}, False)

    async def _check_rights(self, client: Client, name: str) -> None:
        admin = client.admin
        await admin.add_members(f"role:{name}", name)
        await admin.add_rule(f"role:{name}", "read", f"topic:{TOPIC}")
        _check(
            "whether a rule is stored",
            f"role:{name}" in {it.subject for it in await admin.list_rules()},
            True,
        )
        decision = await admin.test_access(name, "read", f"topic:{TOPIC}")
        _check("whether a member of the role may read", decision.allowed, True)
        await admin.set_quota(name, write_rate=1 << 20)
        quotas = {(each.subject, each.maximum) for each in await admin.describe_quotas()}
        _check("whether a quota is stored", (name, 1 << 20) in quotas, True)

    async def _check_leaders(self, client: Client, _name: str) -> None:
        if self.world.image.balancing.is_on:  # it would undo these changes
            return
        state = (await client.admin.describe_topic(TOPIC)).partitions[0]
        await client.admin.reassign(TOPIC, {0: [*state.replicas[1:], state.replicas[0]]})
        for leader in (await client.admin.elect_leaders(TOPIC)).values():
            _check("whether an elected leader has a replica", leader in state.replicas, True)
        if self.context.faults:  # a calm run promises that the leaders of other topics stay
            drained = self.random.choice(state.replicas)
            handed_over, _kept = await client.admin.drain(drained)
            _check(
                "whether a drained broker is among the new leaders", drained in handed_over.values(), False
            )

    async def _check_damage(self, client: Client, _name: str) -> None:
        if set(self.context.faults).isdisjoint((*BAD_DISKS, "read fails")):
            _check("what a sound log gives up", await client.admin.give_up_damaged(TOPIC, partition=0), [])

    async def _check_schemas(self, client: Client, name: str) -> None:
        await client.admin.set_schema_settings(name, compatibility="FULL")
        settings = await client.admin.schema_settings(name)
        _check("the compatibility of a subject", settings.compatibility, "FULL")
        _check("the list of schemas", await client.admin.list_schemas(), [])

    async def _check_ids(self, client: Client, _name: str) -> None:
        """The SDK draws the ids of its producers, and other clients may ask for one."""
        connection, service = client.connection, produce_pb2.DESCRIPTOR.services_by_name["ProducerService"]
        ids = set()
        for _ in range(2):
            request = produce_pb2.InitProducerRequest()
            answer = await connection.call_any(service, "InitProducer", request, connection.deadline(None))
            ids.add(answer.producer_id)
        _check("the number of different ids", len(ids), 2)
        is_found = await has_arrived(connection, TopicPartition(TOPIC, 0), min(ids), 0, None)
        _check("whether an id that has sent nothing has a batch", is_found, False)

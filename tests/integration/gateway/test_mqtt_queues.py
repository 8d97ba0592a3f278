"""Work queues as `$queue/…`, for clients of a gateway without their connections: what each gets, and when."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
import urllib.request
import uuid
from collections.abc import AsyncIterator, Awaitable
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

import millpond.sync
from millpond.cli.definitions.exporting import Exporter
from millpond.cli.definitions.state import fetch
from millpond.errors import BufferFull, Forbidden, InternalError
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import Properties, Publish, ReasonCode, Subscription
from millpond_gateway.mqtt.queue_port import Answer, Delivery, Gone, Unavailable
from millpond_gateway.mqtt.queues import WorkQueues, making, reports, source, storing, subscriber, subscribers
from millpond_gateway.mqtt.queues.settings import TTL_SECONDS, UNTIL_FIRST_GROUP_MS, StoredSettings
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import ANONYMOUS
from tests.support.leases import end_leases
from tests.support.waiting import until

WAIT_SECONDS = 30.0
QUIET_SECONDS = 0.3
"""A message that is on its way comes within this."""


@pytest.fixture(scope="module")
async def connection(cluster: LocalCluster) -> AsyncIterator[Cluster]:
    found = Cluster(cluster.bootstrap, WAIT_SECONDS, ANONYMOUS)
    async with found.running(admit=lambda: True):
        yield found


@pytest.fixture(scope="module")
async def queues(connection: Cluster) -> AsyncIterator[WorkQueues]:
    async with WorkQueues(connection) as found:
        yield found


@pytest.fixture
def queue() -> str:
    return f"tasks/{uuid.uuid4().hex[:12]}"


class Device:
    """A connected client."""

    def __init__(
        self, queues: WorkQueues, name: str, *, receive_max: int | None = None, is_v5: bool = True
    ) -> None:
        self.id, self.receive_max, self.is_v5 = name, receive_max, is_v5
        self.inbox: asyncio.Queue[Delivery] = asyncio.Queue()
        self.is_gone = False
        self.is_reading = asyncio.Event()
        self.is_reading.set()
        self.has_stalled = False
        self._queues = queues
        self.ended: list[Answer] = []
        self.end = self.ended.append

    async def deliver(self, delivery: Delivery) -> None:
        self.deliver_now(delivery)

    def deliver_now(self, delivery: Delivery) -> bool:
        if self.is_gone:
            raise Gone
        if self.is_reading.is_set():
            self.inbox.put_nowait(delivery)
        return self.is_reading.is_set()

    async def wait_for_room(self) -> None:
        self.has_stalled = True
        await (asyncio.Event() if self.is_gone else self.is_reading).wait()

    async def send(self, topic: str, payload: bytes | str = b"", **properties: object) -> Answer:
        """Publish. User properties are given with _ for -."""
        users = tuple((name.replace("_", "-"), str(value)) for name, value in properties.items())
        data = payload if isinstance(payload, bytes) else payload.encode()
        message = Publish(topic, data, qos=1, properties=Properties(user_properties=users))
        return await self.start(message)

    def start(self, message: Publish) -> Awaitable[Answer]:
        """Hand a message to the queues as a session pool does."""
        return self._queues.start_job(self, message) or self._queues.publish(self, message)

    async def ok(self, topic: str, payload: bytes | str = b"", **properties: object) -> None:
        answer = await self.send(topic, payload, **properties)
        assert answer.reason is ReasonCode.SUCCESS, answer

    async def subscribe(self, topic_filter: str, qos: int = 1, **properties: object) -> Answer:
        users = tuple((name.replace("_", "-"), str(value)) for name, value in properties.items())
        return await self._queues.subscribe(
            self, Subscription(topic_filter, qos), Properties(user_properties=users, subscription_ids=(7,))
        )

    async def leave(self, *, is_clean: bool = True) -> None:
        self.is_gone = True
        await self._queues.disconnected(self, is_clean=is_clean)

    async def next(self) -> Delivery:
        async with asyncio.timeout(WAIT_SECONDS):
            return await self.inbox.get()

    async def jobs(self, count: int) -> list[bytes]:
        """The payloads of the next messages, each settled."""
        found = []
        for _ in range(count):
            delivery = await self.next()
            found.append(delivery.publish.payload)
            await self.ok(f"{delivery.publish.topic}/$ack", message_id=told(delivery)["message-id"])
        return found

    async def is_quiet(self) -> bool:
        await asyncio.sleep(QUIET_SECONDS)
        return self.inbox.empty()


def told(delivery: Delivery) -> dict[str, str]:
    return dict(delivery.publish.properties.user_properties)


@pytest.mark.everyday
async def test_jobs_wait_for_the_first_worker_and_are_settled_one_by_one(queues, queue):
    sender = Device(queues, "sensor")
    await sender.ok(f"$queue/{queue}", b"1", partition_key="a", color="red")
    await sender.ok(f"$queue/{queue}", b"2", partition_key="a")
    worker = Device(queues, "resizer-1")
    assert await worker.subscribe(f"$queue/{queue}") == Answer(ReasonCode.GRANTED_QOS_1)
    delivery = await worker.next()
    assert (delivery.publish.topic, delivery.publish.payload, delivery.publish.qos) == (
        f"$queue/{queue}",
        b"1",
        1,
    )
    assert delivery.publish.properties.subscription_ids == (7,)
    topic = queue.replace("/", "--")
    number = told(delivery)["message-id"].removeprefix(f"{topic}-")
    assert told(delivery) == {
        "message-id": f"{topic}-{number}",
        "attempt": "1",
        "group-id": "resizer",
        "queue": queue,
        "offset": number.partition("-")[2],
        "partition-key": "a",
        "color": "red",
    }
    delivery.acknowledged(ReasonCode.SUCCESS)  # the packet, and not the work
    assert await worker.is_quiet(), "the second message has the same key"
    await worker.ok(f"$queue/{queue}/$ack", message_id=told(delivery)["message-id"])
    await worker.ok(f"$queue/{queue}/$ack", message_id=told(delivery)["message-id"])  # sent again
    assert await worker.jobs(1) == [b"2"]


async def test_a_request_carries_its_response_topic_and_correlation_data_to_the_worker(queues, queue):
    properties = Properties(response_topic="responses/sensor", correlation_data=b"\xff\x07")
    answer = await Device(queues, "sensor").start(Publish(f"$queue/{queue}", b"1", 1, properties=properties))
    assert answer.reason is ReasonCode.SUCCESS
    worker = Device(queues, "resizer-1")
    await worker.subscribe(f"$queue/{queue}")
    received = (await worker.next()).publish.properties
    assert (received.response_topic, received.correlation_data) == ("responses/sensor", b"\xff\x07")
    await worker.leave()


async def test_a_failure_comes_again_and_a_rejected_message_is_a_dead_letter(queues, queue):
    worker, reader = Device(queues, "mailer-1"), Device(queues, "auditor-1")
    await worker.subscribe(f"$queue/{queue}")
    assert (await reader.subscribe(f"$queue/dlq/{queue}")).reason is ReasonCode.GRANTED_QOS_1
    await worker.ok(f"$queue/{queue}", b"to nobody")
    first = await worker.next()
    await worker.ok(f"$queue/{queue}/$nack", message_id=told(first)["message-id"], delay=0, reason="busy")
    second = await worker.next()
    assert (told(second)["message-id"], told(second)["attempt"]) == (told(first)["message-id"], "2")
    await worker.ok(f"$queue/{queue}/$reject", message_id=told(second)["message-id"], reason="no address")
    letter = await reader.next()
    assert (letter.publish.topic, letter.publish.payload) == (f"$queue/dlq/{queue}", b"to nobody")
    assert told(letter)["millpond-dead-reason"] == "no address"
    await reader.ok(f"$queue/dlq/{queue}/$ack", message_id=told(letter)["message-id"])
    await worker.leave()
    await reader.leave()


async def test_clients_share_a_queue_and_have_no_more_than_their_receive_maximum(queues, queue):
    first, second = Device(queues, "w-1", receive_max=2), Device(queues, "w-2", receive_max=1)
    other = Device(queues, "other-1")
    for device in (first, second):
        await device.subscribe(f"$queue/{queue}")
    await other.subscribe(f"$share/audit/$queue/{queue}")
    for number in range(6):
        await first.ok(f"$queue/{queue}", str(number))
    taken = [await first.next(), await first.next(), await second.next()]
    assert await first.is_quiet()
    assert second.inbox.empty()
    assert sorted(await other.jobs(6)) == [b"%d" % number for number in range(6)], "another group gets all"
    await second.ok(f"$queue/{queue}/$ack", message_id=told(taken[2])["message-id"])
    taken.append(await second.next())
    for device in (first, second, other):
        await device.leave()
    last = Device(queues, "w-3")
    await last.subscribe(f"$queue/{queue}")
    found = [await last.next() for _ in range(5)]
    assert {told(delivery)["attempt"] for delivery in found} == {"1"}, "who says goodbye has not failed"
    assert told(taken[2])["message-id"] not in {told(delivery)["message-id"] for delivery in found}
    await last.leave()


async def test_a_client_that_is_lost_has_a_moment_to_come_back(queues, queue, monkeypatch):
    monkeypatch.setattr(subscribers, "RETURN_SECONDS", 1.0)
    lost, other = Device(queues, "w-1"), Device(queues, "w-2")
    await lost.subscribe(f"$queue/{queue}")
    await lost.ok(f"$queue/{queue}", b"done")
    await lost.ok(f"$queue/{queue}", b"in work")
    taken = {
        delivery.publish.payload: told(delivery)["message-id"]
        for delivery in [await lost.next(), await lost.next()]
    }
    await lost.leave(is_clean=False)
    await other.subscribe(f"$queue/{queue}")
    again = Device(queues, "w-1")
    await again.ok(f"$queue/{queue}/$ack", message_id=taken[b"done"])
    delivery = await other.next()
    assert (delivery.publish.payload, told(delivery)["attempt"]) == (b"in work", "2")
    late = await again.send(f"$queue/{queue}/$ack", message_id=taken[b"in work"])
    assert late.reason is ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR
    assert "no longer held by this client" in late.text
    await other.leave()


async def test_clients_without_properties_settle_by_acknowledging(queues, queue):
    old = Device(queues, "old-1", is_v5=False)
    refused = await old.subscribe(f"$queue/{queue}", qos=0)
    assert refused.reason.is_failure
    await old.subscribe(f"$queue/{queue}")
    new = Device(queues, "old-2")
    await old.ok(f"$queue/{queue}", b"1")
    (await old.next()).acknowledged(ReasonCode.SUCCESS)
    await old.leave()
    await new.subscribe(f"$queue/{queue}", settle="puback")
    await new.ok(f"$queue/{queue}", b"2")
    delivery = await new.next()
    assert delivery.publish.payload == b"2", "the first one is settled"
    delivery.acknowledged(ReasonCode.UNSPECIFIED_ERROR)
    await new.leave()


async def test_properties_say_when_and_for_how_long(queues, queue):
    sender, worker = Device(queues, "s"), Device(queues, "w", receive_max=1)
    await sender.ok(f"$queue/{queue}", b"stale", ttl=0.05)
    sent_at = time.monotonic()
    await sender.ok(f"$queue/{queue}", b"later", delay=1.5, ttl=60)
    await sender.ok(f"$queue/{queue}", b"now")
    await sender.ok(f"$queue/{queue}", b"urgent", priority="critical")
    await asyncio.sleep(0.1)
    await worker.subscribe(f"$queue/{queue}")
    assert sorted(await worker.jobs(2)) == [b"now", b"urgent"]
    delivery = await worker.next()
    late_s = time.monotonic() - sent_at - 1.5
    assert delivery.publish.payload == b"later"
    left_s = delivery.publish.properties.message_expiry_s
    assert 60 - late_s <= left_s <= 60, "counted from when it was due, not from when it was sent"
    await worker.leave()


async def test_a_queue_made_over_mqtt_has_the_settings_that_are_documented(queues, queue, connection):
    worker = Device(queues, "resizer-7")
    await worker.subscribe(f"$queue/{queue}")
    admin = (await connection.client()).admin
    topic = queue.replace("/", "--")
    (found,) = await admin.list_queues(topic)
    settings = found.settings
    assert settings.retries == (5, 10, 20, 40, 80, 160, 300, 300, 300), "ten attempts"
    assert (settings.order, settings.dead_letter) == ("key", True)
    assert (settings.depth, settings.ttl, settings.lease) == (100_000, None, 30)
    assert len((await admin.describe_topic(topic)).partitions) == 10
    await worker.ok(f"$queue/{queue}", bytes(1 << 20))
    assert (await worker.send(f"$queue/{queue}", bytes(1_200_000))).reason is ReasonCode.QUOTA_EXCEEDED
    await worker.leave()


async def test_a_queue_whose_keys_take_turns_keeps_its_default_order(queues, queue, connection):
    device = Device(queues, "admin")
    rejected = await device.send("$admin/queue/create", json.dumps({"name": queue, "fair": "header:tenant"}))
    assert rejected.reason is not ReasonCode.SUCCESS
    await device.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, "fair": "key"}))
    await device.subscribe(f"$queue/{queue}")
    (found,) = await (await connection.client()).admin.list_queues(queue.replace("/", "--"))
    assert (found.settings.order, found.settings.fair) == ("key", "key")
    await device.leave()


async def test_queues_are_administered_by_messages(queues, queue, monkeypatch):
    monkeypatch.setattr(reports, "EVERY_SECONDS", 0.2)
    admin = Device(queues, "admin")
    wanted = {"name": queue, "partitions": 2, "binds": [f"{queue}/+"], "order": "none"}
    await admin.ok("$admin/queue/create", json.dumps(wanted))
    await admin.subscribe(f"$queue/{queue}", consumer_group="workers")
    await admin.subscribe(f"$admin/queue/{queue}/stats", qos=0)
    assert queues.is_binding
    for topic in (f"{queue}/kitchen", "elsewhere/kitchen"):
        await queues.copy_to_queues(admin, Publish(topic, b"21.5", qos=1))
    delivery = await admin.next()
    while delivery.publish.topic != f"$queue/{queue}":
        delivery = await admin.next()
    assert told(delivery)["source-topic"] == f"{queue}/kitchen"
    stats = {}
    while not (stats.get("groups") and stats["groups"][0]["leased"]):
        stats = json.loads((await admin.next()).publish.payload)
    assert (stats["queue"], stats["stored"], stats["groups"][0]["group"]) == (queue, 1, "workers")
    await queues.unsubscribe(admin, f"$admin/queue/{queue}/stats")
    await admin.ok(f"$admin/queue/{queue}/config", json.dumps({"retries": [1, 2], "binds": []}))
    await queues.copy_to_queues(admin, Publish(f"{queue}/kitchen", b"22", qos=1))
    await admin.subscribe(f"$admin/queue/{queue}/config")
    config = {}
    while "settings" not in config:
        config = json.loads((await admin.next()).publish.payload)
    assert (config["settings"]["partitions"], config["settings"]["binds"]) == (2, [])
    assert config["groups"]["workers"]["retries"] == [1, 2]
    await admin.leave()


@pytest.mark.parametrize("binds_later", [False, True])
@pytest.mark.parametrize("given", [{}, {"depth": 100_000}])
async def test_a_bound_queue_has_only_an_explicit_depth(queues, queue, connection, given, binds_later):
    device = Device(queues, "admin")
    binds = {"binds": [f"{queue}/#"]}
    first = {"name": queue, "partitions": 1, **given, **({} if binds_later else binds)}
    await device.ok("$admin/queue/create", json.dumps(first))
    await device.subscribe(f"$queue/{queue}", consumer_group="workers")
    if binds_later:
        await device.ok(f"$admin/queue/{queue}/config", json.dumps(binds))
    (group,) = await (await connection.client()).admin.list_queues(queue.replace("/", "--"))
    assert (group.settings.depth, group.settings.ttl) == (given.get("depth"), TTL_SECONDS)
    await device.ok(f"$admin/queue/{queue}/config", json.dumps({"binds": []}))
    (group,) = await (await connection.client()).admin.list_queues(queue.replace("/", "--"))
    assert (group.settings.depth, group.settings.ttl) == (100_000, None)
    await device.leave()


@pytest.mark.parametrize("ttl", [None, TTL_SECONDS])
@pytest.mark.parametrize("options", [{}, {"delay": 0.01}])
async def test_a_bound_queue_takes_jobs_only_once_its_ttl_is_chosen(queues, queue, connection, ttl, options):
    device = Device(queues, "admin")
    await device.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, "binds": [queue]}))
    await device.subscribe(f"$queue/{queue}")
    assert (await device.send(f"$queue/{queue}", b"early", **options)).reason is ReasonCode.TOPIC_NAME_INVALID
    await device.ok(f"$admin/queue/{queue}/config", json.dumps({"ttl": ttl}))
    await device.ok(f"$queue/{queue}", b"job", **options)
    assert (await device.next()).publish.payload == b"job"
    (group,) = await (await connection.client()).admin.list_queues(queue.replace("/", "--"))
    assert group.settings.ttl == ttl
    await device.leave()


async def test_an_older_gateways_bound_queue_loses_only_the_default_depth_and_only_once(
    queues, queue, connection
):
    async def depths():
        return {each.group: each.settings.depth for each in await admin.list_queues(topic)}

    admin, topic = (await connection.client()).admin, queue.replace("/", "--")
    device = Device(queues, "admin")
    await device.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1}))
    await queues._maker.ensure_group(topic, "default")
    await admin.alter_queue(topic, "explicit", depth=100_000)
    old = msgspec.structs.replace(await queues._catalog.settings_of(topic), binds=(f"{queue}/#",))
    await queues._catalog.store(topic, old, with_webhook=False)
    async with WorkQueues(connection):
        await until(lambda: queues._catalog.loaded_settings_of(topic).depth is None)
    assert await depths() == {"default": None, "explicit": 100_000}
    await admin.alter_queue(topic, "default", depth=100_000)
    await queues._maker.upgrade_defaults()
    assert await depths() == {"default": 100_000, "explicit": 100_000}
    await device.leave()


async def retention_ms_of(admin, topic: str) -> int:
    return int((await admin.describe_topic(topic)).config["retention_ms"])


@pytest.mark.parametrize("is_over_mqtt", [True, False])
async def test_retention_begins_only_with_the_first_group(queue, connection, monkeypatch, is_over_mqtt):
    async def is_limited():
        return await retention_ms_of(admin, topic) == 1000 * TTL_SECONDS

    admin, topic = (await connection.client()).admin, queue.replace("/", "--")
    if not is_over_mqtt:
        monkeypatch.setattr(making, "RETENTION_CHECK_SECONDS", 0.1)
    async with WorkQueues(connection) as queues:
        device = Device(queues, "mailer-1")
        await device.ok(f"$queue/{queue}", b"job")
        assert await retention_ms_of(admin, topic) == UNTIL_FIRST_GROUP_MS
        await (device.subscribe(f"$queue/{queue}") if is_over_mqtt else admin.alter_queue(topic, "mailer"))
        await until(is_limited)


@pytest.mark.parametrize("has_groups", [True, False])
async def test_an_older_gateways_queue_loses_only_the_default_ttl(queues, queue, connection, has_groups):
    admin, topic = (await connection.client()).admin, queue.replace("/", "--")
    await admin.create_topic(topic, partitions=1, config={"retention_ms": round(1000 * TTL_SECONDS)})
    await queues._catalog.wait_until_loaded()
    await queues._catalog._table.set(f"+{topic}", StoredSettings(ttl=TTL_SECONDS))
    await until(lambda: queues._catalog.loaded_settings_of(topic) is not None)
    if has_groups:
        await queues._maker.ensure_group(topic, "default")
        await admin.alter_queue(topic, "explicit", ttl=TTL_SECONDS)
    await queues._maker.upgrade_defaults()
    ttls = {each.group: each.settings.ttl for each in await admin.list_queues(topic)}
    assert ttls == ({"default": None, "explicit": TTL_SECONDS} if has_groups else {})
    assert await retention_ms_of(admin, topic) == (1000 * TTL_SECONDS if has_groups else UNTIL_FIRST_GROUP_MS)
    assert queues._catalog.loaded_settings_of(topic).ttl is None


async def test_a_queue_that_cannot_be_made_binds_nothing(queues, queue):
    admin = Device(queues, "admin")
    wanted = {"name": queue, "partitions": 9000, "binds": [f"{queue}/#"]}
    answer = await admin.send("$admin/queue/create", json.dumps(wanted))
    assert answer.reason.is_failure
    await queues.copy_to_queues(admin, Publish(f"{queue}/kitchen", b"21.5", qos=1))
    assert await queues._catalog.queue_topics_bound_to(f"{queue}/kitchen") == ()


async def test_a_job_that_may_be_lost_is_not_acknowledged(queues, queue, connection, monkeypatch):
    sensor = Device(queues, "sensor", is_v5=False)
    wanted = {"name": queue, "partitions": 1, "binds": [queue], "ttl": None}
    await sensor.ok("$admin/queue/create", json.dumps(wanted))

    def fail(*_: object, **__: object) -> None:
        raise InternalError(reason="nobody knows whether it was written")

    for method in ("send_nowait", "enqueue"):
        monkeypatch.setattr(type(await connection.producer()), method, fail)
    with pytest.raises(Unavailable):
        await sensor.send(f"$queue/{queue}")
    with pytest.raises(Unavailable):
        await queues.copy_to_queues(sensor, Publish(queue, b"", qos=1))


async def test_without_reason_codes_a_job_for_a_missing_queue_is_not_acknowledged(connection, queue):
    async with WorkQueues(connection, creates=False) as queues:
        assert (await Device(queues, "new").send(f"$queue/{queue}")).reason is ReasonCode.TOPIC_NAME_INVALID
        with pytest.raises(Unavailable):
            await Device(queues, "old", is_v5=False).send(f"$queue/{queue}")


async def test_jobs_stay_in_order_while_their_queue_is_made(queues, queue, monkeypatch):
    sensor, maker = Device(queues, "sensor"), queues._maker
    make, is_made, may_go_on = maker.create_on_first_use, asyncio.Event(), asyncio.Event()

    async def make_slowly(topic: str) -> None:
        await make(topic)
        is_made.set()
        await may_go_on.wait()

    monkeypatch.setattr(maker, "create_on_first_use", make_slowly)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(sensor.ok(f"$queue/{queue}", "first", partition_key="k"))
        await is_made.wait()
        tasks.create_task(sensor.ok(f"$queue/{queue}", "second", partition_key="k"))
        await asyncio.sleep(0)  # the second one begins
        may_go_on.set()
    await sensor.subscribe(f"$queue/{queue}")
    assert await sensor.jobs(2) == [b"first", b"second"]
    await sensor.leave()


async def test_a_payload_has_no_more_than_message_bytes(queues, queue):
    admin = Device(queues, "admin")
    await admin.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, "message_bytes": 10}))
    await admin.ok(f"$queue/{queue}", bytes(10))
    assert (await admin.send(f"$queue/{queue}", bytes(11))).reason is ReasonCode.QUOTA_EXCEEDED


async def test_a_change_leaves_the_other_settings_of_the_topic_alone(queues, queue, connection):
    admin, topic = (await connection.client()).admin, queue.replace("/", "--")
    config = {"retention_ms": -1, "record_bytes_max": 2 << 20}
    await admin.create_topic(topic, partitions=1, config=config)
    device = Device(queues, "admin")
    await device.ok(f"$admin/queue/{queue}/config", '{"partitions": 2}')
    found = await admin.describe_topic(topic)
    assert len(found.partitions) == 2
    assert {name: int(found.config[name]) for name in config} == config


async def test_others_get_a_job_that_had_not_reached_a_worker_when_it_unsubscribed(queues, queue):
    busy, other = Device(queues, "w-1"), Device(queues, "w-2")
    busy.is_reading.clear()
    await busy.subscribe(f"$queue/{queue}")
    await busy.ok(f"$queue/{queue}", "job")
    await until(lambda: busy.has_stalled)
    await other.subscribe(f"$queue/{queue}")
    await queues.unsubscribe(busy, f"$queue/{queue}")
    assert told(await other.next())["attempt"] == "1"
    await other.leave()


REFUSED = [
    ("$queue/a/$ack/42", b"", {}, "TOPIC_NAME_INVALID", "begins with"),
    ("$queue/dlq/a", b"", {}, "TOPIC_NAME_INVALID", "only workers can make dead letters"),
    ("$queue/" + 250 * "q", b"", {}, "TOPIC_NAME_INVALID", "too long"),
    ("$queue/a", b"", {"delay": "soon"}, "IMPLEMENTATION_SPECIFIC_ERROR", "delay is 'soon'"),
    ("$queue/a", b"", {"priority": "high!"}, "IMPLEMENTATION_SPECIFIC_ERROR", "not one of"),
    ("$queue/a/$ack", b"", {}, "IMPLEMENTATION_SPECIFIC_ERROR", "message-id is missing"),
    ("$admin/queue/create", b"{", {}, "PAYLOAD_FORMAT_INVALID", "truncated"),
    ("$admin/queue/create", b"{}", {}, "PAYLOAD_FORMAT_INVALID", "name"),
    ("$admin/queue/create", b'{"name": "a", "x": 1}', {}, "PAYLOAD_FORMAT_INVALID", "`x`"),
    ("$admin/queue/none/config", b"{}", {}, "TOPIC_NAME_INVALID", "does not exist"),
]


@pytest.mark.parametrize("case", REFUSED, ids=lambda case: case[4])
async def test_what_makes_no_sense_is_refused_with_a_reason(queues, case):
    topic, payload, properties, reason, text = case
    answer = await Device(queues, "c").send(topic, payload, **properties)
    assert (answer.reason.name, text in answer.text) == (reason, True), answer


async def test_one_message_settles_several_jobs_and_names_those_that_it_does_not(queues, queue, connection):
    worker = Device(queues, "mailer-1")
    for _ in range(3):
        await worker.ok(f"$queue/{queue}", b"job")
    await worker.subscribe(f"$queue/{queue}")
    ids = [told(await worker.next())["message-id"] for _ in range(3)]
    properties = Properties(user_properties=tuple(("message-id", each) for each in (*ids, "other")))
    answer = await queues.publish(worker, Publish(f"$queue/{queue}/$ack", b"", qos=1, properties=properties))
    assert answer.reason.is_failure
    assert answer.text.startswith("other is no longer held")
    await worker.leave()
    described = await (await connection.client()).admin.describe_queue(queue.replace("/", "--"), "mailer")
    assert (described.ready, described.leased, described.waiting) == (0, 0, 0)


async def test_a_name_is_checked_and_may_begin_as_its_address(queues, queue, connection):
    admin = Device(queues, "admin")
    for name in ("", "a/#", "$other/a", "dlq/a", "$queue/a/$ack"):
        answer = await admin.send("$admin/queue/create", json.dumps({"name": name}))
        assert answer.reason is ReasonCode.TOPIC_NAME_INVALID
    await admin.ok("$admin/queue/create", json.dumps({"name": f"$queue/{queue}", "partitions": 1}))
    await admin.ok(f"$admin/queue/$queue/{queue}/config", json.dumps({"partitions": 2}))
    found = await (await connection.client()).admin.describe_topic(queue.replace("/", "--"))
    assert len(found.partitions) == 2


async def test_strict_is_one_order_for_the_whole_queue(queues, queue):
    worker = Device(queues, "ledger-1")
    wanted = {"name": queue, "order": "strict"}
    assert (
        "1 partition"
        in (await worker.send("$admin/queue/create", json.dumps(wanted | {"partitions": 2}))).text
    )
    await worker.ok("$admin/queue/create", json.dumps(wanted))
    for number in range(10):
        await worker.ok(f"$queue/{queue}", str(number), partition_key=number)
    await worker.subscribe(f"$queue/{queue}")
    first = await worker.next()
    assert await worker.is_quiet()
    await worker.ok(f"$queue/{queue}/$ack", message_id=told(first)["message-id"])
    assert [first.publish.payload, *await worker.jobs(9)] == [b"%d" % number for number in range(10)]
    await worker.leave()


async def test_workers_with_made_up_ids_share_a_group_unless_theirs_exists(queues, queue, connection):
    await Device(queues, "sender").ok(f"$queue/{queue}", b"job")
    admin, topic = (await connection.client()).admin, queue.replace("/", "--")
    workers = [Device(queues, f"mqttjs_0000000{number}") for number in (2, 3, 1)]
    await workers[0].subscribe(f"$queue/{queue}")
    await admin.alter_queue(topic, "mqttjs_00000001", lease=30)
    for worker in workers[1:]:
        assert await worker.subscribe(f"$queue/{queue}") == Answer(ReasonCode.GRANTED_QOS_1)
    assert sorted(each.group for each in await admin.list_queues(topic)) == ["mqtt", "mqttjs_00000001"]
    for worker in workers:
        await worker.leave()


@pytest.mark.parametrize("prefix", ["$queue", "$queue/dlq"])
async def test_a_client_id_creates_only_the_first_group(queues, queue, prefix):
    workers = [Device(queues, name) for name in ("payer1", "payer2", "mosq-visitor", "payer1-b")]
    answers = await asyncio.gather(*(each.subscribe(f"{prefix}/{queue}") for each in workers[:2]))
    answers += [await each.subscribe(f"{prefix}/{queue}") for each in workers[2:]]
    assert [each.reason.is_failure for each in answers] == [False, True, True, False]
    assert f"$share/GROUP/{prefix}/{queue}" in answers[1].text
    assert not (await workers[1].subscribe(f"$share/audit/{prefix}/{queue}")).reason.is_failure
    for worker in workers:
        await worker.leave()


async def test_client_ids_at_two_gateways_do_not_create_two_groups(queues, queue, connection):
    async with WorkQueues(connection) as other:
        workers = [Device(queues, "payer1"), Device(other, "payer2")]
        answers = await asyncio.gather(*(each.subscribe(f"$queue/{queue}") for each in workers))
        groups = await (await connection.client()).admin.list_queues(queue.replace("/", "--"))
        assert len(groups) == sum(not each.reason.is_failure for each in answers) <= 1
        await workers[0].leave()


async def test_depth_holds_before_the_first_worker(queues, queue, connection):
    sender, worker = Device(queues, "sender"), Device(queues, "mailer-1")
    await sender.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, "depth": 50}))
    async with (await connection.client()).producer() as other:
        await other.send_many(queue.replace("/", "--"), [b"other"] * 10)
    answers = await asyncio.gather(*(sender.send(f"$queue/{queue}", b"%d" % at) for at in range(60)))
    assert [each.reason for each in answers] == [ReasonCode.SUCCESS] * 40 + [ReasonCode.QUOTA_EXCEEDED] * 20
    await sender.ok(f"$queue/{queue}-other", b"job")
    await worker.subscribe(f"$queue/{queue}")
    assert await worker.jobs(50) == [b"other"] * 10 + [b"%d" % at for at in range(40)]

    async def is_taken():
        return not (await sender.send(f"$queue/{queue}", b"job")).reason.is_failure

    await until(is_taken)
    await worker.leave()


async def test_an_abandoned_unnamed_group_does_not_fill_the_queue(queues, queue, connection):
    admin, topic = (await connection.client()).admin, queue.replace("/", "--")

    async def depths():
        return {each.group: each.settings.depth for each in await admin.list_queues(topic)}

    async def are(wanted):
        return await depths() == wanted

    worker, visitor = Device(queues, "mailer-1"), Device(queues, "mosq-visitor")
    await worker.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, "depth": 5}))
    await admin.alter_queue(topic, "mqttjs_00000001", depth=5)
    await worker.subscribe(f"$share/mailer/$queue/{queue}")
    await visitor.subscribe(f"$share/mqtt/$queue/{queue}")
    await visitor.leave()
    await until(lambda: are({"mailer": 5, "mqtt": None, "mqttjs_00000001": None}))
    for _ in range(10):
        await worker.ok(f"$queue/{queue}", b"job")
        await worker.jobs(1)
    await worker.leave()
    await Device(queues, "").subscribe(f"$queue/{queue}")
    assert (await depths())["mqtt"] == 5


async def test_the_lease_takes_a_job_from_a_silent_worker_that_has_no_time_limit(queues, queue):
    silent, slow = Device(queues, "silent-1"), Device(queues, "slow-1")
    await silent.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, "lease": 1}))
    await silent.ok(f"$queue/{queue}", b"job")
    await slow.subscribe(f"$queue/{queue}", time_limit=600)
    held = await slow.next()
    await silent.subscribe(f"$share/silent/$queue/{queue}")
    assert [told(await silent.next())["attempt"] for _ in range(2)] == ["1", "2"]
    await slow.ok(f"$queue/{queue}/$ack", message_id=told(held)["message-id"])
    assert slow.inbox.empty()
    await silent.leave()
    await slow.leave()


def nested_settings(queue):
    return {
        "name": f"$queue/{queue}",
        "partitions": 2,
        "ordering": "none",
        "retry_policy": {
            "max_retries": 4,
            "initial_backoff": "500ms",
            "max_backoff": "3s",
            "total_timeout": "1h30m",
        },
        "dlq_config": {
            "enabled": True,
            "topic": f"$queue/failed/{queue}",
            "alert_webhook": "http://127.0.0.1:1/x",
        },
        "limits": {"max_message_size": 1000, "max_queue_depth": 0, "message_ttl": "168h"},
        "performance": {"delivery_timeout": "1m", "batch_size": 1},
        "cluster": {"consumer_routing_mode": "proxy", "partition_strategy": "hash"},
    }


async def test_settings_are_taken_as_one_nested_document(queues, queue, connection):
    worker, clerk = Device(queues, "mailer-1"), Device(queues, "clerk-1")
    for _ in range(2):
        await worker.ok("$admin/queue/create", json.dumps(nested_settings(queue)))
        await worker.ok(f"$queue/{queue}", b"job")
    await worker.subscribe(f"$queue/{queue}")
    delivery = await worker.next()
    assert await worker.is_quiet()
    await worker.ok(f"$queue/{queue}/$reject", message_id=told(delivery)["message-id"])
    await clerk.subscribe(f"$queue/failed/{queue}")
    assert await clerk.jobs(1) == [b"job"]
    assert (await clerk.send(f"$queue/failed/{queue}", b"job")).reason.is_failure

    admin, topic = (await connection.client()).admin, queue.replace("/", "--")
    found = (await admin.list_queues(topic))[0].settings
    assert (found.retries, found.order, found.lease) == ((0.5, 1, 2, 3), "none", 60)
    assert (found.depth, found.ttl, found.webhook) == (None, 168 * 3600, "http://127.0.0.1:1/x")
    change = {"retry_policy": {"backoff_multiplier": 3}, "dlq_config": {"alert_webhook": ""}}
    await worker.ok(f"$admin/queue/{queue}/config", json.dumps(change))
    found = (await admin.list_queues(topic))[0].settings
    assert (found.retries, found.webhook) == ((0.5, 1.5, 3, 3), None)
    other = nested_settings(queue) | {"name": f"{queue}-2"}
    assert "belongs to the queue" in (await worker.send("$admin/queue/create", json.dumps(other))).text
    await worker.leave()
    await clerk.leave()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"limits": {"message_ttl": 5}}, "is not a duration"),
        ({"limits": {"depth": 5}}, "unknown field `depth`"),
        ({"cluster": {"consumer_routing_mode": "direct"}}, "any gateway serves any worker"),
        ({"dlq_config": {"topic": "alerts/dead"}}, "has to be $queue/NAME"),
        ({"dlq_config": {"alert_webhook": "mail me"}}, "$.dlq_config.alert_webhook"),
        ({"performance": {"delivery_timeout": "500ms"}}, ">= 1.0 - at `$.performance.delivery_timeout`"),
        ({"retry_policy": {"max_backoff": "400d"}}, "$.retry_policy.max_backoff"),
        ({"ordering": "none", "order": "key"}, "both of its names"),
    ],
)
async def test_nested_settings_that_cannot_be_followed_are_refused(queues, queue, settings, reason):
    answer = await Device(queues, "admin").send("$admin/queue/create", json.dumps({"name": queue} | settings))
    assert reason in answer.text


async def test_metrics_count_deliveries_their_latency_and_dead_letters_by_reason(queues, queue, cluster):
    worker = Device(queues, "mailer-1")
    await worker.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, "retries": [0]}))
    await worker.subscribe(f"$queue/{queue}")
    for verbs in (["$ack"], ["$reject"], ["$nack", "$nack"]):
        await worker.ok(f"$queue/{queue}", b"job")
        for verb in verbs:
            await worker.ok(f"$queue/{queue}/{verb}", message_id=told(await worker.next())["message-id"])
    with urllib.request.urlopen(f"http://{cluster.http_address()}/metrics") as answer:  # noqa: ASYNC210 - the broker is another process
        text = answer.read().decode().replace(f'topic="{queue.replace("/", "--")}",group="mailer"', "*")
    assert {
        "millpond_queue_delivered_total{*} 4",
        'millpond_queue_delivered_within_total{*,le="600"} 3',
        'millpond_queue_deaths_total{*,reason="failed"} 1',
        'millpond_queue_deaths_total{*,reason="rejected"} 1',
        'millpond_queue_deaths_total{*,reason="lost"} 0',
    } <= set(text.splitlines())
    await worker.leave()


async def test_one_slow_job_does_not_make_a_worker_of_version_3_repeat_the_others(queues, queue, connection):
    admin, worker = Device(queues, "admin"), Device(queues, "slow-1", is_v5=False)
    settings = {"name": queue, "partitions": 1, "lease": 1, "order": "none"}
    await admin.ok("$admin/queue/create", json.dumps(settings))
    for payload in "abc":
        await admin.ok(f"$queue/{queue}", payload)
    await worker.subscribe(f"$queue/{queue}")
    first = [await worker.next() for _ in range(3)]
    assert (await worker.next()).publish.payload == b"a"
    assert await worker.is_quiet()
    for delivery in first:
        delivery.acknowledged(ReasonCode.SUCCESS)
    await worker.leave()

    async def is_done():
        found = await (await connection.client()).admin.describe_queue(queue.replace("/", "--"), "slow")
        return (found.ready, found.leased, found.waiting, found.dead) == (0, 0, 0, 0)

    await until(is_done)


async def test_a_silent_worker_does_not_keep_a_dead_letter_for_ever(queues, queue, monkeypatch):
    worker, silent = Device(queues, "mailer-1"), Device(queues, "clerk-1")
    await worker.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1}))
    await worker.ok(f"$queue/{queue}", b"job")
    await worker.subscribe(f"$queue/{queue}")
    await worker.ok(f"$queue/{queue}/$reject", message_id=told(await worker.next())["message-id"])
    monkeypatch.setattr(subscriber, "LIMIT_SECONDS", 0.1)
    await silent.subscribe(f"$queue/dlq/{queue}")
    assert [told(await silent.next())["attempt"] for _ in range(2)] == ["1", "2"]
    await worker.leave()
    await silent.leave()


async def test_a_number_of_retries_is_stored_as_the_list_that_earlier_gateways_need(
    queues, queue, connection
):
    settings = {"name": queue, "partitions": 1, "retry_policy": {"max_retries": 2, "initial_backoff": "1s"}}
    await Device(queues, "admin").ok("$admin/queue/create", json.dumps(settings))
    async with (await connection.client()).table("mqtt.queues") as table:
        assert json.loads(table[queue.replace("/", "--").encode()])["retries"] == [1, 2]


@pytest.mark.parametrize("prefix", ["$queue/", "$queue/dlq/"])
async def test_no_queue_is_created_under_the_topic_of_dead_letters_of_another(queues, queue, prefix):
    admin, other = Device(queues, "admin"), f"{queue}/other"
    settings = {"name": queue, "partitions": 1, "dead_letter_topic": prefix + other}
    await admin.ok("$admin/queue/create", json.dumps(settings))
    assert (
        "has the dead letters" in (await admin.send("$admin/queue/create", json.dumps({"name": other}))).text
    )
    assert (await admin.send(f"$queue/{other}", b"job")).reason.is_failure


async def test_a_publisher_cannot_choose_the_source_topic_of_a_bound_message(queues, queue):
    worker = Device(queues, "reader-1")
    await worker.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, "binds": [queue]}))
    claimed = Properties(user_properties=(("source-topic", "another/device"),))
    await queues.copy_to_queues(worker, Publish(queue, b"21", qos=1, properties=claimed))
    await worker.subscribe(f"$queue/{queue}")
    found = (await worker.next()).publish.properties.user_properties
    assert [value for name, value in found if name == "source-topic"] == [queue]
    await worker.leave()


@pytest.mark.parametrize("options", [{}, {"delay": 0.01}])
async def test_properties_that_are_passed_on_bring_no_expiry_or_reply_address(queues, queue, options):
    device = Device(queues, "relay")
    copied = {"kind": "mail", "millpond_expires": 1, "millpond_reply_to": "replies/0"}
    await device.ok(f"$queue/{queue}", b"job", **copied, **options)
    await device.subscribe(f"$queue/{queue}")
    properties = told(await device.next())
    assert (properties["kind"], properties.get("millpond-reply-to")) == ("mail", None)
    await device.leave()


async def test_apply_keeps_the_groups_that_workers_make_on_an_administrators_topic(queues, queue, connection):
    client, topic = await connection.client(), queue.replace("/", "--")
    await client.admin.create_topic(topic, partitions=1)
    await client.admin.alter_queue(topic, "by-hand")
    worker = Device(queues, "resizer-1")
    await worker.subscribe(f"$share/resizer/$queue/{queue}")
    await worker.leave()
    state = await fetch(client)
    assert [state.managers.is_of_mqtt(topic, group) for group in ("resizer", "by-hand")] == [True, False]
    assert Exporter(state).document()["topics"][topic]["queues"] == {"by-hand": {}}


async def created(queues: WorkQueues, queue: str, **settings: object) -> Device:
    sender = Device(queues, "sender")
    await sender.ok("$admin/queue/create", json.dumps({"name": queue, "partitions": 1, **settings}))
    return sender


def start_all(sender: Device, queue: str, payloads: list[bytes], qos: int = 1) -> list[Awaitable[Answer]]:
    return [sender.start(Publish(f"$queue/{queue}", payload, qos)) for payload in payloads]


async def reasons(answers: list[Awaitable[Answer]]) -> list[ReasonCode]:
    """Await one after the other, as a connection does."""
    return [(await each).reason for each in answers]


@pytest.mark.parametrize("is_first", [True, False])
async def test_a_refused_job_does_not_affect_those_that_came_with_it(queues, queue, is_first):
    sender = await created(queues, queue, message_bytes=3, order="strict")
    if not is_first:
        await sender.ok(f"$queue/{queue}", b"0")
    found = await reasons(start_all(sender, queue, [b"1", b"too large", b"2"]))
    assert found == [ReasonCode.SUCCESS, ReasonCode.QUOTA_EXCEEDED, ReasonCode.SUCCESS]
    await sender.subscribe(f"$queue/{queue}")
    assert (await sender.jobs(2 if is_first else 3))[-2:] == [b"1", b"2"]
    assert not queues._storing._sent
    await sender.leave()


async def test_a_job_does_not_overtake_one_that_waits_for_room(queues, queue, connection, monkeypatch):
    sender = await created(queues, queue, order="strict")
    await sender.ok(f"$queue/{queue}", b"0")

    def refuse(*_: object, **__: object) -> None:
        raise BufferFull(buffer_bytes=1)

    with monkeypatch.context() as patch:
        patch.setattr(type(await connection.producer()), "send_nowait", refuse)
        answers = start_all(sender, queue, [b"1"])
    answers += start_all(sender, queue, [b"2"])
    assert await reasons(answers[::-1]) == [ReasonCode.SUCCESS] * 2
    await sender.subscribe(f"$queue/{queue}")
    assert await sender.jobs(3) == [b"0", b"1", b"2"]
    await sender.leave()


def delete_unnoticed(cluster: LocalCluster, topic: str) -> None:
    def delete() -> None:
        with millpond.sync.connect(cluster.bootstrap) as client:
            client.admin.delete_topic(topic)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(delete).result()  # this blocks the loop, so that the gateway does not learn of it


async def test_jobs_for_a_queue_that_was_just_deleted_keep_their_order(queues, queue, cluster, connection):
    sender, topic = await created(queues, queue), queue.replace("/", "--")
    await sender.ok(f"$queue/{queue}", b"deleted")
    delete_unnoticed(cluster, topic)
    keyed = Properties(user_properties=(("partition-key", "k"),))
    jobs = [Publish(f"$queue/{queue}", b"%d" % number, 1, properties=keyed) for number in range(4)]
    first, *others = map(sender.start, jobs[:3])
    assert await reasons([first]) == [ReasonCode.SUCCESS]
    assert await reasons([*others, sender.start(jobs[3])]) == [ReasonCode.SUCCESS] * 3
    await sender.subscribe(f"$queue/{queue}")
    assert await sender.jobs(4) == [job.payload for job in jobs]
    assert sum((await (await connection.client()).admin.list_offsets(topic, at="end")).values()) == 4
    await sender.leave()


@pytest.mark.parametrize("is_awaited_late", [False, True])
async def test_a_job_does_not_overtake_one_that_a_deleted_queue_has_refused(
    queues, queue, cluster, is_awaited_late
):
    sender, topic = await created(queues, queue, order="strict"), queue.replace("/", "--")
    await sender.ok(f"$queue/{queue}", b"deleted")
    delete_unnoticed(cluster, topic)
    answers = start_all(sender, queue, [b"1", b"2"])
    await until(lambda: all(job.delivery.done() for job in queues._storing._sent[topic]))
    answers += start_all(sender, queue, [b"3"])
    await asyncio.sleep(0)  # it asks the cluster for the queue
    assert await reasons(answers[::-1] if is_awaited_late else answers) == [ReasonCode.SUCCESS] * 3
    await sender.subscribe(f"$queue/{queue}")
    assert await sender.jobs(3) == [b"1", b"2", b"3"]
    assert not queues._storing._sent
    await sender.leave()


async def test_jobs_with_qos_0_are_dropped_only_while_their_memory_is_used_up(queues, queue, monkeypatch):
    sender = await created(queues, queue, order="strict")
    monkeypatch.setattr(storing, "UNANSWERED_BYTES_MAX", 2 * (storing.OVERHEAD_BYTES + 1))
    await reasons(start_all(sender, queue, [b"1", b"2", b"3"], qos=0))
    await reasons(start_all(sender, queue, [b"4", b"5"], qos=0))
    await sender.subscribe(f"$queue/{queue}")
    assert await sender.jobs(4) == [b"1", b"2", b"4", b"5"]
    await sender.leave()


@pytest.mark.parametrize("burst", [12, 4])
async def test_workers_share_bursts_evenly(queues, queue, burst):
    sender = await created(queues, queue, order="none")
    workers = [Device(queues, f"w-{number}") for number in range(3)]
    for worker in workers:
        await worker.subscribe(f"$queue/{queue}")
    for sent in range(burst, 13, burst):
        await reasons(start_all(sender, queue, [b"job"] * burst))
        await until(lambda sent=sent: sum(worker.inbox.qsize() for worker in workers) == sent)
    assert [worker.inbox.qsize() for worker in workers] == [4, 4, 4]
    for worker in workers:
        await worker.leave()


async def test_a_worker_that_does_not_read_holds_up_one_share_until_it_leaves(queues, queue):
    sender, count = await created(queues, queue, order="none"), 3 * source.SHARE_MAX
    stalled, other = (Device(queues, name, receive_max=1000) for name in ("w-1", "w-2"))
    stalled.is_reading.clear()
    await reasons(start_all(sender, queue, [b"%d" % number for number in range(count)]))
    await stalled.subscribe(f"$queue/{queue}")
    await until(lambda: stalled.has_stalled)
    await other.subscribe(f"$queue/{queue}")
    found = [await other.next() for _ in range(count - source.SHARE_MAX)]
    await stalled.leave()
    found += [await other.next() for _ in range(source.SHARE_MAX)]
    assert sorted(int(each.publish.payload) for each in found) == list(range(count))
    assert {told(each)["attempt"] for each in found} == {"1"}
    await other.leave()


async def test_jobs_that_were_polled_for_a_worker_that_has_left_go_to_others(queues, queue):
    sender = await created(queues, queue, order="none")
    gone, slow = Device(queues, "w-1"), Device(queues, "w-2", receive_max=1)
    for worker in (gone, slow):
        await worker.subscribe(f"$queue/{queue}")
    await sender.ok(f"$queue/{queue}", b"first")
    assert await gone.jobs(1) == [b"first"]
    await gone.leave()
    await reasons(start_all(sender, queue, [b"1", b"2", b"3"]))
    assert sorted(await slow.jobs(3)) == [b"1", b"2", b"3"]
    await slow.leave()


async def test_a_poll_that_is_refused_ends_all_workers_that_wait(queues, queue, monkeypatch):
    async def refuse(*_: object) -> None:
        raise Forbidden(principal="w", operation="read", resource=queue)

    monkeypatch.setattr(millpond.Worker, "poll", refuse)
    workers = [Device(queues, f"w-{number}") for number in range(2)]
    await asyncio.gather(*(worker.subscribe(f"$queue/{queue}") for worker in workers))
    await until(lambda: all(worker.ended for worker in workers))
    for worker in workers:
        assert [answer.reason for answer in worker.ended] == [ReasonCode.NOT_AUTHORIZED]
        await worker.leave()


async def test_jobs_keep_their_order_and_come_once_if_only_some_can_be_sent_at_once(queues, queue):
    sender, count = await created(queues, queue, order="none", partitions=1), 3 * source.SHARE_MAX
    worker, has_room = Device(queues, "w-1", is_v5=False), itertools.cycle((True, True, False))
    send = worker.deliver_now
    worker.wait_for_room = lambda: asyncio.sleep(0)
    worker.deliver_now = lambda delivery: next(has_room) and send(delivery)
    await reasons(start_all(sender, queue, [b"%d" % number for number in range(count)]))
    await worker.subscribe(f"$queue/{queue}")
    for number in range(count):
        delivery = await worker.next()
        assert delivery.publish.payload == b"%d" % number
        delivery.acknowledged(ReasonCode.SUCCESS)
    assert worker.inbox.empty()
    await worker.leave()


async def subscribed(queues, queue, *names, **options):
    workers = [Device(queues, name, **options) for name in names]
    for worker in workers:
        await worker.subscribe(f"$queue/{queue}")
    return workers


async def send_keys(sender, queue, count):
    """Send one job for each of so many keys. A job's payload is its key."""
    keys = [f"user-{number}" for number in range(count)]
    await asyncio.gather(*(sender.ok(f"$queue/{queue}", key, partition_key=key) for key in keys))


async def work_off(workers, count):
    """Let these workers settle so many jobs. Returns the worker of each key."""
    found = {}
    while len(found) < count:
        await until(lambda: any(not worker.inbox.empty() for worker in workers))
        for worker in workers:
            found |= dict.fromkeys(await worker.jobs(worker.inbox.qsize()), worker.id)
    return found


@pytest.mark.parametrize("receive_max", [1, 100])
async def test_a_key_stays_with_its_worker_until_that_leaves(queues, queue, receive_max, monkeypatch):
    monkeypatch.setattr(source, "RESERVED_SECONDS", 3600.0)
    sender = await created(queues, queue, partitions=2)
    workers = await subscribed(queues, queue, "w-1", "w-2", "w-3", receive_max=receive_max)
    rounds = []
    for present in (workers, workers[::-1], workers[1:]):
        if workers[0] not in present:
            await workers[0].leave()
        await send_keys(sender, queue, 60)
        rounds.append(await work_off(present, 60))
    assert rounds[0] == rounds[1]
    assert set(rounds[0].values()) == {"w-1", "w-2", "w-3"}
    assert {rounds[0][key] for key in rounds[0] if rounds[0][key] != rounds[2][key]} == {"w-1"}
    for worker in workers[1:]:
        await worker.leave()


async def test_jobs_that_wait_for_a_busy_worker_go_on_when_it_leaves(queues, queue, monkeypatch):
    monkeypatch.setattr(source, "RESERVED_SECONDS", 3600.0)
    sender = await created(queues, queue)
    busy, other = await subscribed(queues, queue, "w-1", "w-2", receive_max=1)
    await send_keys(sender, queue, 20)
    owners = await work_off([busy, other], 20)
    others = {key for key, worker in owners.items() if worker == other.id}
    await send_keys(sender, queue, 20)
    assert set(await other.jobs(len(others))) == others
    assert await other.is_quiet()
    await busy.leave()
    assert set(await other.jobs(20 - len(others))) == owners.keys() - others
    await other.leave()


@pytest.mark.parametrize(("reserved_max", "seconds"), [(3, 3600.0), (500, 0.0)])
async def test_a_busy_worker_leaves_its_keys_to_others_until_it_has_room(
    queues, queue, monkeypatch, reserved_max, seconds
):
    monkeypatch.setattr(source, "RESERVED_MAX", reserved_max)
    monkeypatch.setattr(source, "RESERVED_SECONDS", seconds)
    sender = await created(queues, queue, partitions=1)
    busy, other = await subscribed(queues, queue, "w-1", "w-2", receive_max=1)
    await send_keys(sender, queue, 40)
    long_job = await busy.next()
    done = {long_job.publish.payload}
    for _ in range(39):
        delivery = await other.next()
        assert told(delivery)["attempt"] == "1"
        await other.ok(f"$queue/{queue}/$ack", message_id=told(delivery)["message-id"])
        done.add(delivery.publish.payload)
    assert len(done) == 40
    await busy.ok(f"$queue/{queue}/$ack", message_id=told(long_job)["message-id"])
    await sender.ok(f"$queue/{queue}", b"next", partition_key=long_job.publish.payload.decode())
    assert await busy.jobs(1) == [b"next"]
    await busy.leave()
    await other.leave()


async def test_a_retry_goes_to_another_worker_and_the_key_stays(queues, queue):
    sender = await created(queues, queue, partitions=1, retries=[0])
    workers = await subscribed(queues, queue, "w-1", "w-2")
    await send_keys(sender, queue, 1)
    await until(lambda: any(not worker.inbox.empty() for worker in workers))
    owner, other = sorted(workers, key=lambda worker: worker.inbox.empty())
    await owner.ok(f"$queue/{queue}/$nack", message_id=told(await owner.next())["message-id"])
    assert await other.jobs(1) == [b"user-0"]
    await send_keys(sender, queue, 1)
    assert await owner.jobs(1) == [b"user-0"]
    for worker in workers:
        await worker.leave()


async def test_a_broken_worker_does_not_use_up_attempts_while_the_healthy_one_is_busy(
    queues, queue, monkeypatch
):
    monkeypatch.setattr(source, "RESERVED_SECONDS", 0.0)
    monkeypatch.setattr(source, "RESERVED_MAX", 3)
    sender = await created(queues, queue, partitions=1, retries=[0] * 4)
    healthy, broken = await subscribed(queues, queue, "w-1", "w-2", receive_max=1)
    await send_keys(sender, queue, 20)
    long_job, failures = await healthy.next(), []

    async def fail_all():
        while True:
            delivery = await broken.next()
            failures.append(delivery.publish.payload)
            await broken.ok(f"$queue/{queue}/$nack", message_id=told(delivery)["message-id"])

    failing = asyncio.create_task(fail_all())
    try:
        await until(lambda: len(failures) >= 3)
        await asyncio.sleep(0.5)  # a chance to fail every job
        await healthy.ok(f"$queue/{queue}/$ack", message_id=told(long_job)["message-id"])
        assert len({long_job.publish.payload, *await healthy.jobs(19)}) == 20
    finally:
        failing.cancel()
        await asyncio.wait([failing])
    await healthy.leave()
    await broken.leave()


async def test_the_retry_of_a_job_whose_worker_hangs_goes_to_another(queues, queue):
    sender = await created(queues, queue, partitions=1, lease=1)
    workers = await subscribed(queues, queue, "w-1", "w-2")
    await send_keys(sender, queue, 1)
    await until(lambda: any(not worker.inbox.empty() for worker in workers))
    (other,) = (worker for worker in workers if worker.inbox.empty())
    assert await other.jobs(1) == [b"user-0"]
    for worker in workers:
        await worker.leave()


async def test_total_timeout_counts_the_time_of_attempts(queues, queue):
    policy = {"max_retries": 100, "initial_backoff": "0", "total_timeout": "200ms"}
    sender = await created(queues, queue, retry_policy=policy, ordering="none")
    (worker,) = await subscribed(queues, queue, "w-1")
    await sender.ok(f"$queue/{queue}", b"job")
    delivery = await worker.next()
    assert await worker.is_quiet()  # the attempt takes longer than the limit
    await worker.ok(f"$queue/{queue}/$nack", message_id=told(delivery)["message-id"])
    await sender.subscribe(f"$queue/dlq/{queue}")
    assert await sender.jobs(1) == [b"job"]
    assert worker.inbox.empty()
    await worker.leave()
    await sender.leave()


async def test_a_changed_total_timeout_reaches_the_groups(queues, queue, connection):
    sender = await created(queues, queue)
    (worker,) = await subscribed(queues, queue, "w-1")
    admin = (await connection.client()).admin
    for change, expected in (
        ({"lease": 20}, None),
        ({"total_timeout": 90}, 90),
        ({"total_timeout": 90, "give_up_after": 60}, 60),
        ({"total_timeout": 10_800}, 60),
        ({"retry_policy": {"total_timeout": "0"}}, 60),
        ({"total_timeout": 30}, 30),
        ({"total_timeout": 90}, 90),
        ({"retry_policy": {"total_timeout": "2m"}, "give_up_after": 600}, 120),
        ({"retry_policy": {"total_timeout": "0"}}, None),
    ):
        await sender.ok(f"$admin/queue/{queue}/config", json.dumps(change))
        (group,) = await admin.list_queues(queue.replace("/", "--"))
        assert group.settings.give_up_after == expected, change
    await worker.leave()


async def test_a_job_that_has_waited_for_its_client_is_not_sent_on_an_ended_lease(queues, queue, monkeypatch):
    worker = Device(queues, "worker")
    worker.is_reading.clear()
    await worker.subscribe(f"$queue/{queue}")
    await Device(queues, "sensor").ok(f"$queue/{queue}", b"1")
    await until(lambda: worker.has_stalled)
    ended = end_leases(monkeypatch)
    worker.is_reading.set()
    delivery = await worker.next()
    assert delivery.message.lease not in ended
    assert (delivery.publish.payload, delivery.message.attempt) == (b"1", 1)
    await worker.leave()

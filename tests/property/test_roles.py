"""What whole simulated brokers do and refuse in each role of their cluster (rule M1)."""

import asyncio
import math

import pytest

from millpond._jobs.call import NULL, TaskCall
from millpond._transport.backup.calls import ask_leader
from millpond.backup import back_up
from millpond.errors import ClusterReadOnly, InvalidRequest, TransactionAborted
from millpond.receipts import Outcome
from millpond.tasks import TaskAdmin
from millpond.v1 import backup_pb2 as pb
from millpond.wire.records.batch import Producer, encode_batch
from millpond.wire.records.record import TopicPartition
from millpond.wire.standby import HEADS_PARTITION, STANDBY_TOPIC
from millpond_broker.core.replication.leader import Acks
from tests.sim.cluster.roles import as_mirror, batch_at, restore, set_role
from tests.sim.cluster.script import play, replica, state_of, values_of, within
from tests.sim.mixed.admins import MemoryStore

INDEXED = {"cleanup_policy": "compact", "key_index": "true"}
LANE = "tasks.shop.queue-default"
STATE = "tasks.shop.state"


def led(world, topic, number=0):
    return replica(world, state_of(world, topic, number).leader, topic, number)


def log_ends(world, topic):
    count = len(world.image.topics[world.image.topic_ids[topic]].partitions)
    return [led(world, topic, number).bounds().log_end for number in range(count)]


def gauge(world, wanted):
    brokers = [host.broker for host in world.hosts.values()]
    return [value for broker in brokers for name, _, value in broker.gauges() if name == wanted]


async def send(client, topic, value):
    async with client.producer() as producer:
        await producer.send(topic, value)


async def schedule(client, topic, value):
    async with client.producer() as producer:
        await producer.schedule(topic, value, delay=5)


async def enqueue(tasks, name):
    call = TaskCall(name, "mail", "default", NULL, tasks._port.now_ms(), 10**8)
    await tasks._jobs.enqueue(call, is_named=True, is_stored=True)


async def listed(tasks):
    found, cursor = [], None
    while True:
        step = await tasks.scan(state="queued", after=cursor)
        found += [job.info.id for job in step.items if job]
        if (cursor := step.rest(len(step.items))) is None:
            return found


async def assigned(client, group):
    return sum(len(member.partitions) for member in (await client.admin.describe_group(group)).members)


@pytest.mark.parametrize("role", ["standby", "retired"])
def test_a_read_only_cluster_refuses_each_kind_of_write_and_serves_reads(role):
    async def story(world, client):
        admin = client.admin
        await admin.create_topic("orders", partitions=1)
        await admin.create_topic("prices", partitions=1, config=INDEXED)
        await send(client, "orders", b"first")
        prices = client.table("prices", lazy=True)
        await prices.set(b"tea", b"3")
        await admin.alter_queue("orders", "packers", filter="key=x")

        async def join():
            async with client.consumer("orders", group="readers") as consumer:
                await anext(aiter(consumer))

        async def work():
            async with client.worker("orders", group="packers") as worker:
                await anext(aiter(worker))

        async def transact():
            async with client.producer(transactional_id="x") as producer, producer.transaction():
                await producer.send("orders", b"no")

        async with TaskAdmin(client, "shop") as tasks:
            await enqueue(tasks, "old")
            await set_role(client, role)
            for write in (
                lambda: send(client, "orders", b"no"),
                lambda: schedule(client, "orders", b"no"),
                lambda: prices.set(b"tea", b"4"),
                lambda: enqueue(tasks, "new"),
                lambda: client.receipts.receive("orders", "packers"),
                lambda: admin.create_topic("more"),
                lambda: admin.delete_topic("orders"),
                lambda: admin.pause_queue("orders", "packers"),
                join,
                work,
                transact,
            ):
                with pytest.raises(ClusterReadOnly, match="east:7070") as refused:
                    await write()
                assert (refused.value.role, refused.value.outcome) == (role, "not_written")
            assert await listed(tasks) == ["old"]
        assert await values_of(client, "orders") == [b"first"]
        if role == "retired":  # its successor may have another price by now
            with pytest.raises(ClusterReadOnly):
                await prices.get(b"tea")
        else:
            assert (await prices.get(b"tea")).value == b"3"
        assert (await admin.describe_queue("orders", "packers")).leased == 0
        await admin.elect_leaders()

    play(story)


def test_a_standby_deletes_and_fires_nothing_until_it_is_promoted():
    async def story(world, client):
        config = {"retention_ms": "5000", "segment_ms": "1000"}
        await client.admin.create_topic("orders", partitions=1, config=config)
        await client.admin.create_topic("due", partitions=1)
        await client.admin.create_topic("locks", partitions=1, config=INDEXED)
        locks = client.table("locks", lazy=True)
        await locks.set(b"door", b"mine", ttl=5)
        await send(client, "orders", b"old")
        await schedule(client, "due", b"now")
        await set_role(client, "standby")
        await asyncio.sleep(120)
        assert await values_of(client, "orders") == [b"old"]
        assert await values_of(client, "due") == []
        assert (await locks.get(b"door")).value == b"mine"
        with pytest.raises(InvalidRequest, match="back up its source east:7070"):
            await back_up(client, MemoryStore())
        await set_role(client, "primary")
        await within(120, lambda: led(world, "orders").bounds().log_start == 1)
        assert await values_of(client, "due") == [b"now"]
        assert log_ends(world, "locks") == [2]
        assert await locks.get(b"door") is None

    play(story)


def test_the_key_index_of_a_standby_follows_the_mirrors_appends_and_trims():
    async def story(_world, client):
        with as_mirror(client, await set_role(client, "standby")):
            await client.admin.create_topic("prices", partitions=1, config=INDEXED)
            prices = client.table("prices", lazy=True)
            await restore(client, "prices", begin_at=10)
            await restore(client, "prices", log_end=10, batches=batch_at(10, b"3", b"tea"))
            assert (await prices.get(b"tea")).value == b"3"
            waiting = asyncio.ensure_future(prices.wait(b"milk", 0))
            await asyncio.sleep(1)
            await restore(client, "prices", log_end=11, batches=batch_at(20, b"1", b"milk"))
            assert (await waiting).value == b"1"
            assert await restore(client, "prices", log_end=-1, trim_before=20) == (20, 21)
            assert await prices.get(b"tea") is None
            assert (await prices.get(b"milk")).value == b"1"

    play(story)


def test_owners_of_jobs_rest_on_a_standby_and_check_their_jobs_after_the_promotion():
    async def story(world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await enqueue(tasks, "lost")
            await asyncio.sleep(1)
            with as_mirror(client, await set_role(client, "standby")):
                for number, _ in enumerate(log_ends(world, LANE)):
                    await restore(client, LANE, number, log_end=-1, trim_before=1)
            ends = log_ends(world, STATE)
            assert (await tasks._jobs.info("lost")).state == "queued"
            await asyncio.sleep(60)
            assert log_ends(world, STATE) == ends
            await set_role(client, "primary")
            await within(60, lambda: log_ends(world, STATE) != ends)

    play(story)


def test_a_drain_ends_leases_and_assignments_and_can_be_called_off_even_after_closing():
    async def story(_world, client):
        await client.admin.create_topic("orders", partitions=2)
        read, worked = [], []

        async def consume():
            async with client.consumer("orders", group="readers") as consumer:
                async for record in consumer:
                    read.append(record.value)  # noqa: PERF401 - the story watches the list grow

        async def work():
            async with client.worker("orders", group="packers") as worker:
                async for message in worker:
                    worked.append(message.value)
                    await message.ack()

        running = [asyncio.ensure_future(consume()), asyncio.ensure_future(work())]
        await send(client, "orders", b"1")
        await within(20, lambda: read and worked)
        await set_role(client, "draining")
        await asyncio.sleep(2)
        await send(client, "orders", b"2")
        await asyncio.sleep(10)
        assert read == worked == [b"1"]
        assert await assigned(client, "readers") == 0
        assert (
            sum(each.committed or 0 for each in (await client.admin.describe_group("readers")).offsets) == 1
        )
        await set_role(client, "closed")
        await asyncio.sleep(120)
        await set_role(client, "primary")
        await within(20, lambda: read == worked == [b"1", b"2"])
        await set_role(client, "retired")
        await asyncio.wait(running, timeout=20)
        assert [each.done() and type(each.exception()) for each in running] == [ClusterReadOnly] * 2

    play(story)


def test_a_closed_cluster_aborts_open_transactions_and_acknowledges_only_retries():
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1)
        orders = led(world, "orders")

        def produce(sequence):
            batch = encode_batch([b"x"], world.hosts[1].broker.now_ms(), producer=Producer(77, 0, sequence))
            return orders.produce(bytes(batch.data), Acks.ALL, None)

        produce(0)
        async with client.producer(transactional_id="x") as producer:
            with pytest.raises(TransactionAborted, match="stopped taking writes"):  # noqa: PT012 - at its end
                async with producer.transaction():
                    await producer.send("orders", b"open")
                    await set_role(client, "closed")
                    await within(1, lambda: orders.stable_end == orders.bounds().log_end)
        assert produce(0).is_duplicate
        with pytest.raises(ClusterReadOnly):
            produce(1)
        assert await values_of(client, "orders") == [b"x"]

    play(story)


def test_a_closed_cluster_decides_no_commit(monkeypatch):
    monkeypatch.setattr("millpond_broker.transactions.open_transactions.POLL_SECONDS", 600)

    async def story(_world, client):
        await client.admin.create_topic("orders", partitions=1)
        with pytest.raises(ClusterReadOnly):  # noqa: PT012 - at the transaction's end
            async with client.producer(transactional_id="x") as producer, producer.transaction():
                await producer.send("orders", b"open")
                await set_role(client, "closed")
        assert await values_of(client, "orders") == []

    play(story)


def test_a_closed_cluster_has_stored_each_outcome_that_it_took_and_lets_no_lease_run_out(monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1)
        await send(client, "orders", b"held")
        (held,) = await client.receipts.receive("orders", "packers", wait=5, lease=5)
        await send(client, "orders", b"done")
        (dispatcher,) = world.hosts[state_of(world, "orders").leader].broker.queues()._dispatchers
        async with client.worker("orders", group="packers") as worker:
            message = await anext(aiter(worker))
            await asyncio.sleep(1)  # a step that is already scheduled would store the ack too
            monkeypatch.setattr(dispatcher._step_writer, "store_soon", lambda _table: None)
            acked = asyncio.ensure_future(message.ack())
            await asyncio.sleep(0.1)
            assert dispatcher.table.changes.has_changes, "the ack has arrived, and is not stored"
            await set_role(client, "closed")
            request = pb.ReadProgressRequest(group="packers", topic_id=dispatcher.partition.topic_id)
            key = TopicPartition("orders", 0)
            reading = asyncio.ensure_future(ask_leader(client.connection, key, "ReadProgress", request))
            await asyncio.sleep(2)
            assert not reading.done()
            monkeypatch.undo()
            await reading
            await asyncio.sleep(60)
            assert 1 in dispatcher.table.progress.passed
            assert not dispatcher.table.changes.has_changes
            assert len(dispatcher.table.receipts) == 1
            (refused,) = await client.receipts.settle([Outcome(receipt=held.receipt, outcome="ack")])
            assert isinstance(refused, ClusterReadOnly)
            await set_role(client, "primary")
            await acked

    play(story)


def test_the_age_of_the_last_complete_moment_comes_from_one_broker():
    async def story(world, client):
        assert gauge(world, "standby_moment_age_seconds") == []
        with as_mirror(client, await set_role(client, "standby")):
            await asyncio.sleep(2)
            assert gauge(world, "standby_moment_age_seconds") == [math.inf]
            summary = pb.StandbySummary(moment_ms=world.hosts[1].broker.now_ms(), gaps=2)
            head = batch_at(0, b"head", summary.SerializeToString())
            await restore(client, STANDBY_TOPIC, HEADS_PARTITION, batches=head)
        await asyncio.sleep(30)
        assert gauge(world, "standby_moment_age_seconds") == [pytest.approx(30, abs=1)]
        assert gauge(world, "standby_gaps") == [2]
        await set_role(client, "primary")
        assert gauge(world, "standby_gaps") == []

    play(story)

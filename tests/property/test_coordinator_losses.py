"""A coordinator whose log has lost its end gives out no number a second time (rules H9, C3 and S1).

A disk that forgets leaves no trace, so the metadata mark the power loss. They mark an unclean election too.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from millpond.errors import InvalidRequest, ProducerFenced, TransactionAborted
from millpond.gateways import delegated_transactions, view_of
from millpond.wire.partitioner import partition_for
from millpond.wire.schedules import partition_of
from millpond_broker.core.cluster.internal_topics import GROUPS, TRANSACTIONS
from millpond_broker.schemas import registry
from tests.sim.cluster.schemas import SetChecking
from tests.sim.cluster.script import play, replica, state_of, values_of, within

BILLING = ("__transactions", partition_for(b"billing", TRANSACTIONS.partitions))
"""The log of the coordinator that has the transactional id `billing`."""
SHOP = ("__transactions", partition_for(b"shop", TRANSACTIONS.partitions))
GROUP = ("__groups", partition_for(b"g", GROUPS.partitions))
REMINDERS = ("__scheduled", partition_of("jobs", "reminder"))
TIMEOUT_MS = 600_000


def story(*, brokers):
    """Make a test of a story that gets the world, a client, and the empty topic `jobs` on broker 1."""

    def make_test(told):
        async def with_topic(world, client):
            await client.admin.create_topic("jobs", partitions=1, replicas=1)
            await client.admin.reassign("jobs", {0: [1]}, wait=True)
            await told(world, client)

        def test():
            play(with_topic, brokers=brokers, voters=1)

        return test

    return make_test


@pytest.fixture(autouse=True)
def _schemas_are_checked_without_a_process(monkeypatch):
    monkeypatch.setattr(registry, "ProcessChecker", SetChecking)


@asynccontextmanager
async def forgetting(world, topic, number):
    """The disk of the only broker forgets what the block writes to a partition."""
    await asyncio.sleep(2)  # the coordinator stores what it has put off
    segment = replica(world, 1, topic, number).log._segments.last
    end = segment.path, segment.size_bytes
    yield
    host = world.hosts[1]
    host.kill(power=True)
    host.disk.cut(*end)
    host.start()
    await within(30, world.is_whole)


@asynccontextmanager
async def electing_uncleanly(world, client, topic, number):
    """Of four brokers, one becomes the leader of a partition without what the block has written to it."""
    await client.admin.reassign(topic, {number: [2, 3, 4]}, wait=True)
    await asyncio.sleep(3)
    world.hosts[4].kill()
    await asyncio.sleep(15)
    yield
    world.hosts[2].kill()
    world.hosts[3].kill()
    await asyncio.sleep(10)
    world.hosts[4].start()
    await asyncio.sleep(5)
    await client.admin.elect_leaders(topic, partitions=[number], unclean=True)
    world.hosts[2].start()
    world.hosts[3].start()
    await within(90, world.is_whole)


async def commit(producer, value):
    async with producer.transaction():
        await producer.send("jobs", value)


# --- transactions -----------------------------------------------------------------------------------------


@story(brokers=1)
async def test_a_new_producer_does_not_commit_the_open_transaction_of_its_predecessor(world, client):
    async with client.producer(transactional_id="billing") as old:
        await commit(old, b"kept")
        async with forgetting(world, *BILLING):
            await commit(old, b"forgotten")
            left_open = old.transaction()
            await left_open.__aenter__()
            await old.send("jobs", b"never committed")
        async with client.producer(transactional_id="billing") as new:
            await commit(new, b"new")
        assert await values_of(client, "jobs") == [b"kept", b"forgotten", b"new"]


@story(brokers=1)
async def test_a_producer_whose_epoch_was_forgotten_loses_one_transaction_and_goes_on(world, client):
    async with client.producer(transactional_id="billing") as producer:
        await commit(producer, b"kept")
        async with forgetting(world, *BILLING):
            await commit(producer, b"forgotten")
        with pytest.raises(TransactionAborted):
            await commit(producer, b"aborted")
        await commit(producer, b"new")
    assert await values_of(client, "jobs") == [b"kept", b"forgotten", b"new"]


@story(brokers=1)
async def test_a_transaction_whose_records_were_forgotten_is_not_committed(world, client):
    async with client.producer(transactional_id="billing") as producer:
        await commit(producer, b"kept")
        with pytest.raises(TransactionAborted):
            async with producer.transaction(), forgetting(world, "jobs", 0):
                await producer.send("jobs", b"forgotten")
        await commit(producer, b"new")
    assert await values_of(client, "jobs") == [b"kept", b"new"]


@story(brokers=1)
async def test_a_transaction_outlasts_the_crash_of_a_process(world, client):
    async with client.producer(transactional_id="billing") as producer, producer.transaction():
        await producer.send("jobs", b"kept")
        world.hosts[1].kill()
        world.hosts[1].start()
        await within(30, world.is_whole)
    assert await values_of(client, "jobs") == [b"kept"]


@story(brokers=1)
async def test_a_producer_whose_replacement_was_forgotten_repeats_no_name_of_its_successor(world, client):
    options = {"transactional_id": "billing", "transaction_timeout": 600}
    async with client.producer(**options) as old, AsyncExitStack() as stack:
        await commit(old, b"kept")
        async with forgetting(world, *BILLING):
            new = await stack.enter_async_context(client.producer(**options))
            await client.admin.create_topic("other", partitions=1)
            await new.transaction().__aenter__()
            await new.send("jobs", b"never committed")
        with pytest.raises(TransactionAborted):
            async with old.transaction():
                await old.send("other", b"aborted")
        await commit(old, b"new")
    assert await values_of(client, "jobs") == [b"kept", b"new"]


@story(brokers=4)
async def test_a_transaction_whose_abort_was_lost_is_not_committed(world, client):
    async with client.producer(transactional_id="billing") as producer:
        await commit(producer, b"kept")
        with pytest.raises(TransactionAborted):  # noqa: PT012 - it is raised at the end of the block
            async with producer.transaction(), electing_uncleanly(world, client, *BILLING):
                await producer.send("jobs", b"aborted")
                await client.admin.abort_transaction("billing")
        await commit(producer, b"new")
    assert await values_of(client, "jobs") == [b"kept", b"new"]


@story(brokers=1)
async def test_a_forgotten_identity_is_not_given_to_another_client_of_a_gateway(world, client):
    transactions = delegated_transactions(client)
    jobs = [(view_of(client).topics["jobs"], 0)]
    await transactions.take("billing", TIMEOUT_MS)
    async with forgetting(world, *BILLING):
        old = await transactions.take("billing", TIMEOUT_MS)
        old_transaction = await transactions.add("billing", old, jobs)
    new = await transactions.take("billing", TIMEOUT_MS)
    assert (await transactions.add("billing", new, jobs)).name != old_transaction.name
    with pytest.raises(ProducerFenced) as fenced:
        await transactions.end("billing", old, commit=True)
    assert fenced.value.producer_id == old.producer_id, "or a gateway says that the producer is unknown"


@pytest.mark.parametrize("renews_identity", [True, False])
def test_a_client_of_a_gateway_has_to_abort_after_an_election_in_doubt(renews_identity):
    async def told(world, client):
        transactions = delegated_transactions(client)
        jobs = [(view_of(client).topics["jobs"], 0)]
        identity = await transactions.take("billing", TIMEOUT_MS)
        await transactions.add("billing", identity, jobs)
        await transactions.end("billing", identity, commit=True)
        async with electing_uncleanly(world, client, *BILLING):
            lost = await transactions.add("billing", identity, jobs)
        with pytest.raises(InvalidRequest):  # it must not pass for a repetition of the first commit
            await transactions.end("billing", identity, commit=True)
        assert (await transactions.add("billing", identity, jobs)).name != lost.name
        with pytest.raises(TransactionAborted):  # it may be the rest of the lost transaction
            await transactions.end("billing", identity, commit=True)
        for _ in range(2):  # as after a lost answer
            await transactions.end("billing", identity, commit=False)
        if renews_identity:
            identity = await transactions.take("billing", TIMEOUT_MS, identity)
        new = await transactions.add("billing", identity, jobs)
        assert new.name.producer_id != lost.name.producer_id
        await transactions.end("billing", identity, commit=True)

    story(brokers=4)(told)()


@story(brokers=1)
async def test_a_client_of_a_gateway_hears_of_no_power_loss_and_repeats_no_forgotten_name(world, client):
    transactions = delegated_transactions(client)
    jobs = [(view_of(client).topics["jobs"], 0)]
    identity = await transactions.take("billing", TIMEOUT_MS)
    await transactions.add("billing", identity, jobs)
    await transactions.end("billing", identity, commit=True)
    async with forgetting(world, *BILLING):
        forgotten = await transactions.add("billing", identity, jobs)
        await transactions.end("billing", identity, commit=True)
    await transactions.end("billing", identity, commit=True)  # as after a lost answer
    new = await transactions.add("billing", identity, jobs)
    assert new.name.producer_id != forgotten.name.producer_id
    async with forgetting(world, "jobs", 0):
        pass
    assert await transactions.add("billing", identity, jobs, is_check=True) == new
    await transactions.end("billing", identity, commit=True)
    following = await transactions.add("billing", identity, jobs)
    assert following.name.producer_id == new.name.producer_id, "or a late retry would count again"


@story(brokers=4)
async def test_a_client_of_a_gateway_cannot_commit_after_a_partition_has_lost_records(world, client):
    transactions = delegated_transactions(client)
    jobs = [(view_of(client).topics["jobs"], 0)]
    identity = await transactions.take("billing", TIMEOUT_MS)
    await client.admin.reassign(BILLING[0], {BILLING[1]: [1, 2, 3]}, wait=True)
    async with electing_uncleanly(world, client, "jobs", 0):
        await transactions.add("billing", identity, jobs)
    with pytest.raises(TransactionAborted, match="one of its partitions"):
        await transactions.end("billing", identity, commit=True)
    await transactions.end("billing", identity, commit=False)
    await transactions.add("billing", identity, jobs)
    await client.admin.drain(state_of(world, "jobs").leader)
    await transactions.end("billing", identity, commit=True)


@story(brokers=4)
async def test_no_transaction_is_committed_after_its_group_may_have_lost_its_offsets(world, client):
    transactions = delegated_transactions(client)
    identity = await transactions.take("billing", TIMEOUT_MS)
    await client.admin.reassign(BILLING[0], {BILLING[1]: [1, 2, 3]}, wait=True)
    async with (
        client.producer(transactional_id="shop", transaction_timeout=600) as producer,
        client.consumer("jobs", group="g", commit="manual") as consumer,
    ):
        await commit(producer, b"input")
        await client.admin.reassign(SHOP[0], {SHOP[1]: [1, 2, 3]}, wait=True)
        assert await consumer.poll(timeout=10)
        with pytest.raises(TransactionAborted, match="lost its offsets"):  # noqa: PT012 - at the end of the block
            async with producer.transaction() as transaction, electing_uncleanly(world, client, *GROUP):
                await transaction.commit_offsets(consumer)
                await transactions.add("billing", identity, (), ["g"])
    with pytest.raises(TransactionAborted):
        await transactions.end("billing", identity, commit=True)


# --- scheduled messages -----------------------------------------------------------------------------------


@story(brokers=1)
async def test_a_producer_goes_on_scheduling_after_its_requests_were_forgotten(world, client):
    async with client.producer() as producer:
        await producer.schedule("jobs", b"replaced", delay=20, id="reminder")
        async with forgetting(world, *REMINDERS):
            await producer.schedule("jobs", b"forgotten", delay=20, id="reminder")
        await producer.schedule("jobs", b"new", delay=1, id="reminder")
    await asyncio.sleep(25)
    assert await values_of(client, "jobs") == [b"new"]


@story(brokers=1)
async def test_a_new_message_is_not_taken_for_a_retry_of_a_forgotten_one(world, client):
    async def produce(value):
        async with client.producer() as producer:
            await producer.schedule("jobs", value, delay=0.1, id="reminder")
        await asyncio.sleep(3)

    await produce(b"kept")
    async with forgetting(world, *REMINDERS):
        await produce(b"forgotten")
    await produce(b"new")
    assert await values_of(client, "jobs") == [b"kept", b"forgotten", b"new"]


@story(brokers=4)
async def test_a_transaction_whose_scheduled_message_was_lost_is_not_committed(world, client):
    async with client.producer() as producer:
        await producer.schedule("jobs", b"kept", delay=1000, id="reminder")
    async with client.producer(transactional_id="billing", transaction_timeout=600) as producer:
        await commit(producer, b"first")
        await client.admin.reassign(BILLING[0], {BILLING[1]: [1, 2, 3]}, wait=True)
        with pytest.raises(TransactionAborted, match="one of its partitions"):
            async with producer.transaction(), electing_uncleanly(world, client, *REMINDERS):
                await producer.schedule("jobs", b"lost", delay=1, id="reminder")


@story(brokers=6)
async def test_a_message_is_not_replaced_by_one_that_an_earlier_producer_id_has_scheduled(world, client):
    async def remind(producer, value, before_commit=lambda: None):
        async with producer.transaction():
            await producer.schedule("jobs", value, delay=60, id="reminder")
            before_commit()

    def kill_the_replicas_of_reminders():
        for broker_id in (2, 3, 4):
            world.hosts[broker_id].kill()

    options = {"transactional_id": "billing", "transaction_timeout": 300}
    async with client.producer(**options) as old:
        await remind(old, b"oldest")
        await client.admin.reassign(BILLING[0], {BILLING[1]: [5, 6, 1]}, wait=True)
        await client.admin.reassign(REMINDERS[0], {REMINDERS[1]: [2, 3, 4]}, wait=True)
        await remind(old, b"older", kill_the_replicas_of_reminders)
    await client.admin.drain(state_of(world, *BILLING).leader)
    async with client.producer(**options) as new:
        await commit(new, b"other work goes on")
        await asyncio.sleep(10)  # the coordinator now repeats the older marker only once a second
        for broker_id in (2, 3, 4):
            world.hosts[broker_id].start()
        await within(60, lambda: len(state_of(world, *REMINDERS).isr) > 1)
        await remind(new, b"newer")
    await asyncio.sleep(65)
    assert await values_of(client, "jobs") == [b"other work goes on", b"newer"]


# --- schemas ----------------------------------------------------------------------------------------------


@story(brokers=4)
async def test_a_new_schema_does_not_get_the_id_of_a_lost_one(world, client):
    async def register(text):
        return (await client.admin.register_schema(f"subject {text}", text)).id

    assert await register("1") == 1
    async with electing_uncleanly(world, client, "__schemas", 0):
        assert await register("2") == 2
    first = await register("3")
    assert first > 2
    assert await register("4") == first + 1


@story(brokers=1)
async def test_a_new_schema_does_not_get_the_id_of_a_forgotten_one(world, client):
    await client.admin.register_schema("kept", "1")
    async with forgetting(world, "__schemas", 0):
        forgotten = await client.admin.register_schema("forgotten", "2")
    assert (await client.admin.register_schema("new", "3")).id > forgotten.id

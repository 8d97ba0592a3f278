"""Rights do not widen by accident: between tenants, for dead letters, and for what others have scheduled."""

from __future__ import annotations

import asyncio

import pytest

import millpond
from millpond._transport.producer import scheduling
from millpond.errors import Forbidden, InvalidRequest
from millpond.receipts import Outcome
from millpond.v1 import schedules_pb2
from millpond.wire.companions import REPLIES
from millpond.wire.replies import OWN_PARTITIONS, SETTINGS, replies_of
from millpond.wire.schedules import partition_of
from tests.integration.security.calls import answer
from tests.integration.security.secured import Secured
from tests.support.cluster import values


async def topics(client: millpond.Client) -> set[str]:
    return {topic.name for topic in await client.admin.list_topics()}


# --- tenants -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("subject", ["bob", "role:readers"])
async def test_leaving_a_tenant_opens_no_topic(cluster: Secured, subject: str) -> None:
    members = {"tenant:acme": ["bob", "shop"], "tenant:globex": ["other"], "role:readers": ["bob"]}
    await cluster.prepare("globex.payroll", "g", [(subject, "read", "topic", "*")], members)
    await cluster.prepare("acme.orders", "g")
    assert await values(await cluster.client("bob"), "orders") == [b"value"]
    await cluster.admin.admin.remove_members("tenant:acme", "bob")
    bob = await cluster.client("bob")
    for topic in ("globex.payroll", "acme.orders"):
        with pytest.raises(Forbidden):
            await values(bob, topic)


async def test_a_new_tenant_starts_empty_unless_it_adopts_its_names(cluster: Secured) -> None:
    admin = cluster.admin.admin
    await cluster.prepare("billing.invoices", "g")
    await admin.alter_queue("billing.invoices", "mail.senders")
    async with cluster.admin.consumer("billing.invoices", group="audit.readers") as consumer:
        await consumer.poll(max_records=1, timeout=60)
        await consumer.commit()
    for name in ("billing", "mail", "audit", "tasks", "mqtt"):
        with pytest.raises(InvalidRequest):
            await admin.add_members(f"tenant:{name}", "shop")
    await admin.add_members("tenant:bill", "other")
    await admin.add_members("tenant:billing", "shop", adopt=True)
    await admin.add_members("tenant:billing", "bob")
    assert (await admin.list_members()).keys() == {"tenant:bill", "tenant:billing"}


@pytest.mark.parametrize("prefix", ["", "acme."])
async def test_a_requester_reads_only_its_own_replies(cluster: Secured, prefix: str) -> None:
    admin = cluster.admin.admin
    if prefix:
        await admin.add_members("tenant:acme", "payroll", "shop", "office")
    await admin.create_topic(f"{prefix}salaries", partitions=1)
    await cluster.allow(
        *((name, "read", "topic", prefix + REPLIES) for name in ("payroll", "shop")),
        ("payroll", "write", "topic", f"{prefix}salaries"),
        ("office", "read", "topic", f"{prefix}salaries"),
        ("office", "read", "group", f"{prefix}office"),
        ("office", "write", "topic", prefix + REPLIES),
    )
    payroll, shop, office = [await cluster.client(name) for name in ("payroll", "shop", "office")]
    async with office.worker("salaries", group="office") as worker, payroll.producer() as producer:
        serving = asyncio.create_task(worker.run(lambda _: b"9000"))
        assert await producer.request("salaries", b"ann", timeout=60) == b"9000"
    await serving
    assert await values(payroll, replies_of("payroll")) == [b"9000"]
    for other in (shop, office):
        with pytest.raises(Forbidden):
            await values(other, replies_of("payroll"))
    with pytest.raises(Forbidden):
        await shop.admin.create_topic(replies_of("shop"), partitions=50)
    with pytest.raises(Forbidden):
        await shop.admin.create_topic(replies_of("bob"), partitions=OWN_PARTITIONS, config=SETTINGS)


async def test_a_rule_for_everybody_keeps_a_principal_with_a_token_in_its_tenant(cluster: Secured) -> None:
    admin = cluster.admin.admin
    await admin.add_members("tenant:acme", "bob", "carol")
    await cluster.allow(("*", "read", "topic", "news"))
    for name in ("bob", "carol"):
        await cluster.token(name)
    await admin.remove_members("tenant:acme", "carol")
    await cluster.allow(("*", "read", "topic", "*"))
    with pytest.raises(InvalidRequest, match=r"'\* read topic:\*': first revoke its tokens"):
        await admin.remove_members("tenant:acme", "bob")
    (token,) = [each for each in await admin.list_tokens() if each.name == "bob"]
    await admin.revoke_token(token.id)
    await admin.remove_members("tenant:acme", "bob")


@pytest.mark.parametrize("is_tenant_first", [True, False])
async def test_a_tenant_has_no_companion_of_a_topic_with_its_name(
    cluster: Secured, is_tenant_first: bool
) -> None:
    admin = cluster.admin.admin
    if is_tenant_first:
        await admin.add_members("tenant:acme", "shop")
    await admin.create_topic("acme", partitions=1)
    async with cluster.admin.producer() as producer:
        await producer.send("acme", b"of the operator", priority="high")
    await admin.add_members("tenant:acme", "shop", adopt=True)
    await cluster.allow(("tenant:acme", "administer", "topic", "*"), ("clerk", "administer", "topic", "acme"))
    shop, clerk = await cluster.client("shop"), await cluster.client("clerk")
    assert await values(clerk, "acme.high") == [b"of the operator"]
    with pytest.raises(Forbidden):
        await values(shop, "high")
    with pytest.raises(Forbidden):
        await shop.admin.delete_topic("high")
    with pytest.raises(Forbidden):
        await clerk.admin.create_topic("acme.low")
    await shop.admin.create_topic("low", partitions=1)
    assert await topics(shop) == {"low"}


async def test_dead_letters_do_not_go_to_a_topic_of_a_tenant(
    cluster: Secured, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "millpond_broker.queues.dead_letters")
    await cluster.prepare(
        "acme", "g", [("tenant:acme", "administer", "topic", "*")], {"tenant:acme": ["shop"]}
    )
    shop = await cluster.client("shop")
    await shop.admin.create_topic("dlq", partitions=1)
    (message,) = await cluster.admin.receipts.receive("acme", group="jobs", wait=30)
    assert await cluster.admin.receipts.settle([Outcome(message.receipt, "reject")]) == [None]
    async with asyncio.timeout(30):
        while not any("belongs to the tenant acme" in str(vars(record)) for record in caplog.records):
            assert await values(shop, "dlq") == []


# --- dead letters ------------------------------------------------------------------------------------

READER = [("reader", "read", "topic", "orders"), ("reader", "read", "group", "jobs")]


@pytest.fixture
async def reader(cluster: Secured) -> millpond.Client:
    """A principal that may only work on `orders`, whose one message has no retries."""
    await cluster.prepare("orders", "g", READER)
    await cluster.admin.admin.alter_queue("orders", "jobs", retries=[])
    return await cluster.client("reader")


async def reject_all(client: millpond.Client) -> list[int]:
    """Reject the messages of `orders`, and return the attempt of each delivery."""
    attempts = []
    async with asyncio.timeout(30), client.worker("orders", group="jobs", stop="end") as worker:
        async for message in worker:
            attempts.append(message.attempt)
            message.reject("no")
    return attempts


async def dead_letters(cluster: Secured) -> list[bytes | None]:
    async with cluster.admin.consumer(pattern=r"orders\.dlq") as consumer:
        return [record.value for record in await consumer.poll(max_records=1, timeout=30)]


async def test_a_reader_makes_dead_letters_but_cannot_send_to_their_topic(
    cluster: Secured, reader: millpond.Client
) -> None:
    assert await reject_all(reader) == [1]
    assert await dead_letters(cluster) == [b"value"]
    async with reader.producer() as producer:
        with pytest.raises(Forbidden):
            await producer.send("orders.dlq", b"forged")


async def test_receipts_of_a_reader_make_dead_letters(cluster: Secured, reader: millpond.Client) -> None:
    (message,) = await reader.receipts.receive("orders", group="jobs", wait=30)
    assert await reader.receipts.settle([Outcome(message.receipt, "reject")]) == [None]
    assert await dead_letters(cluster) == [b"value"]


@pytest.mark.parametrize("topic", ["orders", "orders.dlq"])
async def test_a_worker_gets_no_message_until_it_may_write_to_an_unrelated_dead_letter_topic(
    cluster: Secured, reader: millpond.Client, topic: str
) -> None:
    await cluster.admin.admin.create_topic("orders.dlq", partitions=1)
    for refused in (reject_all(reader), reader.receipts.receive("orders", group="jobs")):
        with pytest.raises(Forbidden) as error:
            await refused
        assert (error.value.operation, error.value.resource) == ("write", "topic:orders.dlq")
    await cluster.allow(("reader", "write", "topic", topic))
    assert await reject_all(reader) == [1]
    assert await dead_letters(cluster) == [b"value"]


async def test_blocked_keys_are_named_only_to_those_who_may_read_them(
    cluster: Secured, reader: millpond.Client
) -> None:
    await cluster.admin.admin.alter_queue("orders", "jobs", order="key", retries=[3600])
    await cluster.allow(("ops", "write", "topic", "orders"), ("ops", "read", "group", "jobs"))
    (message,) = await reader.receipts.receive("orders", group="jobs", wait=30)
    assert await reader.receipts.settle([Outcome(message.receipt, "nack")]) == [None]
    assert len((await cluster.admin.admin.describe_queue("orders", "jobs")).blocked) == 1
    described = await (await cluster.client("ops")).admin.describe_queue("orders", "jobs")
    assert (described.waiting, described.blocked) == (1, ())


async def test_a_reader_ends_messages_of_a_queue_without_dead_letters(
    cluster: Secured, reader: millpond.Client
) -> None:
    await cluster.admin.admin.create_topic("orders.dlq", partitions=1)
    await cluster.admin.admin.alter_queue("orders", "jobs", dead_letter=False)
    (message,) = await reader.receipts.receive("orders", group="jobs", wait=30)
    assert await reader.receipts.settle([Outcome(message.receipt, "reject")]) == [None]
    assert (await cluster.admin.admin.describe_queue("orders", "jobs")).dead == 1


# --- scheduled messages ------------------------------------------------------------------------------


@pytest.fixture
async def writers(cluster: Secured) -> tuple[millpond.Client, millpond.Client]:
    await cluster.prepare("orders", "g", [(name, "write", "topic", "orders") for name in ("alice", "bob")])
    return await cluster.client("alice"), await cluster.client("bob")


async def test_a_writer_cancels_and_replaces_only_its_own_messages(
    cluster: Secured, writers: tuple[millpond.Client, millpond.Client]
) -> None:
    alice, bob = writers
    async with alice.producer() as hers, bob.producer() as his:
        unnamed = await hers.schedule("orders", b"1", delay=3600)
        await hers.schedule("orders", b"2", cron="0 0 1 1 *", id="yearly")
        for message_id in (unnamed.id, "yearly"):
            with pytest.raises(Forbidden, match="administer topic:orders"):
                await his.cancel("orders", message_id)
        with pytest.raises(Forbidden):
            await his.schedule("orders", b"3", delay=7200, id="yearly")
        async with cluster.admin.producer() as producer:
            assert await producer.cancel("orders", unnamed.id)
            assert (await producer.schedule("orders", b"4", delay=7200, id="yearly")).replaced
        assert await hers.cancel("orders", "yearly"), "it is still hers"


@pytest.mark.parametrize("is_replaced", [True, False])
async def test_a_transaction_reaches_no_message_of_another_writer(
    cluster: Secured, writers: tuple[millpond.Client, millpond.Client], is_replaced: bool
) -> None:
    alice, bob = writers
    async with alice.producer() as hers:
        await hers.schedule("orders", b"hers", delay=3600, id="x")
    async with bob.producer(transactional_id="bob") as his:
        with pytest.raises(Forbidden):
            async with his.transaction():
                await (
                    his.schedule("orders", b"", delay=60, id="x")
                    if is_replaced
                    else his.cancel("orders", "x")
                )
    assert [each.size_bytes for each in await cluster.admin.admin.list_scheduled("orders")] == [len(b"hers")]


async def test_a_transaction_cancels_no_message_that_another_writer_schedules_before_the_commit(
    cluster: Secured, writers: tuple[millpond.Client, millpond.Client]
) -> None:
    alice, bob = writers
    async with alice.producer() as hers, bob.producer(transactional_id="bob") as his, his.transaction():
        assert not await his.cancel("orders", "x")
        await hers.schedule("orders", b"hers", delay=3600, id="x")
        await his.schedule("orders", b"his", delay=3600, id="y")
        assert await his.cancel("orders", "y")
    assert [each.id for each in await cluster.admin.admin.list_scheduled("orders")] == ["x"]


async def test_a_bulk_cancellation_spares_the_messages_of_another_writer(
    cluster: Secured, writers: tuple[millpond.Client, millpond.Client]
) -> None:
    alice, bob = writers
    ids = [str(number) for number in range(60)]
    async with alice.producer() as hers, bob.producer() as his:
        for name in ids:
            await (hers if name == "7" else his).schedule("orders", b"v", delay=3600, id=name)
    assert await scheduling.cancel_many(bob.connection, "orders", ids) == set(ids) - {"7"}
    assert [each.id for each in await cluster.admin.admin.list_scheduled("orders")] == ["7"]


async def test_an_id_is_taken_while_the_transaction_that_has_scheduled_it_is_open(
    cluster: Secured, writers: tuple[millpond.Client, millpond.Client]
) -> None:
    """Otherwise the commit would replace the message of another writer."""
    alice, bob = writers
    async with alice.producer() as hers, bob.producer(transactional_id="bob") as his:
        async with his.transaction():
            await his.schedule("orders", b"his", delay=3600, id="x")
            with pytest.raises(Forbidden):
                await hers.schedule("orders", b"hers", delay=3600, id="x")
        assert [each.size_bytes for each in await cluster.admin.admin.list_scheduled("orders")] == [
            len(b"his")
        ]


async def test_only_an_administrator_schedules_for_another_owner(
    cluster: Secured, writers: tuple[millpond.Client, millpond.Client]
) -> None:
    """A restore does so. Messages of earlier versions have no owner, and every writer can cancel them."""
    topic = await cluster.admin.admin.describe_topic("orders")
    _, bob = writers
    async with bob.producer() as his:
        await his.schedule("orders", b"so that the coordinators run", delay=3600)

        async def schedule(caller: str, owner: str) -> str:
            message = schedules_pb2.MessageToSchedule(
                topic_id=topic.id.bytes, id=f"of-{owner}", delay_ms=3_600_000, owner=owner
            )
            partition = partition_of("orders", message.id)
            await his.cancel("orders", message.id)  # waits until its coordinator serves
            request = schedules_pb2.ScheduleRequest(
                partition=partition, producer_id=len(owner) + 1, messages=[message]
            )
            return await answer(
                cluster.channel, "ScheduleService/Schedule", request, cluster.metadata(caller)
            )

        assert await schedule("bob", "alice") == "FORBIDDEN"
        for owner in ("bob", ""):
            await schedule("admin", owner)
            assert await his.cancel("orders", f"of-{owner}")

"""What a restore keeps beside records, what it does not bring back, and topics under other names."""

from __future__ import annotations

import pytest
import pytest_asyncio

import millpond
from millpond.backup import back_up, opened, restore, restore_rights
from millpond.backup.store import SNAPSHOTS
from millpond.errors import InvalidRecord, InvalidRequest, InvalidTopicName
from tests.integration.backup.everything import contents, fill
from tests.support.served_broker import serving


@pytest_asyncio.fixture
async def old(tmp_path):
    async with serving(tmp_path / "old") as broker, millpond.connect(broker.address) as client:
        yield client


@pytest_asyncio.fixture
async def new(tmp_path):
    async with serving(tmp_path / "new") as broker, millpond.connect(broker.address) as client:
        yield client


@pytest_asyncio.fixture
async def store(tmp_path):
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        yield store


async def test_schedules_of_a_topic_that_checks_schemas_are_kept_also_from_before_the_schema(old, new, store):
    await old.admin.create_topic("orders", partitions=1)
    async with old.producer() as producer:
        await producer.schedule("orders", b"no JSON", delay=86400, id="early")
        await old.admin.register_schema("orders-value", {"type": "object", "required": ["id"]})
        await old.admin.alter_topic("orders", config={"schema": "required"})
        await producer.schedule("orders", b'{"id": 2}', cron="0 2 * * *", id="nightly")
    await back_up(old, store)
    restored = await restore(new, store)
    assert (restored.scheduled, restored.missing) == (2, ())
    assert {each.id for each in await new.admin.list_scheduled("orders")} == {"early", "nightly"}
    async with new.producer() as producer:
        with pytest.raises(InvalidRecord):
            await producer.schedule("orders", b"no JSON", delay=86400)


async def test_a_scheduled_message_that_is_refused_is_not_counted(old, new, store):
    await old.admin.create_topic("orders", partitions=1)
    async with old.producer() as producer:
        for size in (10, 5000):
            await producer.schedule("orders", bytes(size), delay=86400)
    await old.admin.alter_topic("orders", config={"record_bytes_max": 2000})
    assert (await back_up(old, store)).scheduled == 2
    restored = await restore(new, store)
    assert restored.scheduled == len(await new.admin.list_scheduled("orders")) == 1
    assert "were refused (1)" in restored.missing[0]


async def test_a_call_that_is_repeated_after_a_restore_is_recognised_by_its_idempotency_key(old, new, store):
    async def pay(client, key):
        async with client.producer() as producer:
            await producer.send_many("payments", [key.encode()], idempotency_key=key)

    await old.admin.create_topic("payments", partitions=1)
    await pay(old, "17")
    await back_up(old, store)
    await restore(new, store)
    await pay(new, "17")
    await pay(new, "18")
    async with new.consumer("payments", stop="end") as consumer:
        assert [record.value async for record in consumer] == [b"17", b"18"]


@pytest.mark.parametrize(
    ("topics", "expected"),
    [([], ["FULL", None, "NONE", "FORWARD"]), (["orders"], [None, "FULL", "NONE", None])],
)
async def test_compatibility_is_kept_where_it_is_inherited_and_where_there_is_no_schema_yet(
    old, new, store, topics, expected
):
    await old.admin.create_topic("orders", partitions=1)
    await old.admin.register_schema("orders-value", {"type": "string"})
    for subject, compatibility in ((None, "FULL"), ("orders-key", "NONE"), ("planned", "FORWARD")):
        await old.admin.set_schema_settings(subject, compatibility=compatibility)
    await back_up(old, store)
    await restore(new, store, topics=topics)
    found = [
        await new.admin.schema_settings(each) for each in (None, "orders-value", "orders-key", "planned")
    ]
    assert [(each.compatibility, each.mode) for each in found] == [(each, None) for each in expected]


@pytest.mark.parametrize("kind", ["integer", "string"])
async def test_a_schema_that_has_taken_the_version_of_a_deleted_one_stays(old, store, kind):
    await old.admin.create_topic("orders", partitions=1)
    await old.admin.register_schema("orders-value", {"type": "string"})
    await old.admin.delete_schema("orders-value")
    await back_up(old, store)
    await old.admin.delete_schema("orders-value", permanent=True)
    in_use = await old.admin.register_schema("orders-value", {"type": kind})
    await restore(old, store, topics=["orders"], as_name="yesterday")
    assert (await old.admin.get_schema("orders-value")).id == in_use.id


async def test_a_topic_is_restored_beside_itself_under_another_name(old, store):
    await fill(old)
    await back_up(old, store)
    before = await contents(old)
    await restore(old, store, topics=["emails"], as_name="mail")
    async with old.consumer("orders", group="billing", commit="manual") as reading:
        await reading.poll(timeout=0.1)
        restored = await restore(old, store, topics=["orders"], as_name="sales")
    assert (restored.groups, restored.scheduled) == (0, 1)
    assert "'billing' has members" in restored.notes[0]
    after = await contents(old)
    for was, now in (
        ("emails", "mail"),
        ("emails.low", "mail.low"),
        ("emails.dlq", "mail.dlq"),
        ("orders", "sales"),
    ):
        for name in (was, now):
            assert after["topics"][name] == before["topics"][was]
            assert after["scheduled"][name] == before["scheduled"][was]
            assert [each[1:] for each in after["records"] if each[0] == name] == [
                each[1:] for each in before["records"] if each[0] == was
            ]
    assert after["queues"]["mail", "mailers"][:2] == before["queues"]["emails", "mailers"][:2]
    versions = [await old.admin.get_schema(subject) for subject in ("orders-value", "sales-value")]
    assert versions[0].id == versions[1].id
    assert (await old.admin.schema_settings("sales-value")).compatibility == "FULL"
    await old.admin.delete_topic("mail")
    assert "mail.low" not in [topic.name for topic in await old.admin.list_topics()], (
        "it was a priority topic"
    )
    with pytest.raises(InvalidTopicName):
        await restore(old, store, topics=["orders"], as_name="no spaces", dry_run=True)
    with pytest.raises(InvalidRequest, match="exactly one"):
        await restore(old, store, as_name="all")


async def grant(admin):
    await admin.create_token("billing")
    await admin.create_user("anna", "a long password")
    await admin.add_rule("role:staff", "read", "topic:orders")
    await admin.add_members("role:staff", "anna")


async def withdraw(admin, what):
    if what == "token":
        await admin.revoke_token((await admin.list_tokens())[0].id)
    elif what == "user":
        await admin.delete_user("anna")
    elif what == "rule":
        await admin.remove_rule("role:staff", "read", "topic:orders")
    else:
        await admin.remove_members("role:staff", "anna")


async def access(admin):
    tokens = [each.id for each in await admin.list_tokens()]
    return tokens, await admin.list_users(), await admin.list_rules(), await admin.list_members()


WITHDRAWN = {
    "token": "of billing",
    "user": "user anna",
    "rule": "read topic:orders",
    "member": "anna in role:staff",
}


@pytest.mark.parametrize("what", WITHDRAWN)
async def test_what_was_withdrawn_comes_back_only_when_asked(old, new, store, what):
    """In the cluster of the backup, and in one that was restored from it."""
    await grant(old.admin)
    granted = await access(old.admin)
    await back_up(old, store)
    await restore(new, store)
    for client in (old, new):
        assert await access(client.admin) == granted
        await withdraw(client.admin, what)
        left = await access(client.admin)
        (note,) = (await restore(client, store)).notes
        assert WITHDRAWN[what] in note
        assert await access(client.admin) == left != granted
        (added,) = (await restore_rights(client, store)).added
        assert WITHDRAWN[what] in added
        assert await access(client.admin) == granted


async def test_no_rights_come_back_once_a_successor_has_withdrawn_some(old, new, store, tmp_path):
    await grant(old.admin)
    first = await back_up(old, store)
    async with serving(tmp_path / "successor") as broker, millpond.connect(broker.address) as successor:
        await grant(successor.admin)
        await withdraw(successor.admin, "rule")
        await back_up(successor, store)
    before = await access(new.admin)
    (note,) = (await restore(new, store, snapshot=first.id)).notes
    assert "--rights" in note
    assert await access(new.admin) == before


async def test_no_rights_come_back_if_the_last_snapshot_is_damaged(old, new, store):
    await grant(old.admin)
    first = await back_up(old, store)
    await withdraw(old.admin, "token")
    await store.write(f"{SNAPSHOTS}/{(await back_up(old, store)).id}", b"damaged")
    restored = await restore(new, store, snapshot=first.id)
    assert not await new.admin.list_tokens()
    assert "--rights" in restored.notes[0]


async def test_an_older_snapshot_comes_to_a_new_cluster_with_the_rights_of_the_last(old, new, store):
    await grant(old.admin)
    first = await back_up(old, store)
    await withdraw(old.admin, "token")
    await back_up(old, store)
    (note,) = (await restore(new, store, snapshot=first.id)).notes
    assert "of billing" in note
    assert await access(new.admin) == await access(old.admin)


@pytest.mark.parametrize("bring_back", [restore, restore_rights])
async def test_a_principal_that_has_moved_to_another_tenant_opens_that_to_nobody(old, new, store, bring_back):
    await old.admin.add_members("tenant:acme", "alice", "bob")
    await old.admin.add_members("role:staff", "alice")
    for subject in ("alice", "bob", "role:staff"):
        await old.admin.add_rule(subject, "read", "topic:*")
    await old.admin.create_user("alice", "a long password")
    for name in ("alice", "bob"):
        await old.admin.create_token(name)
    await back_up(old, store)
    await new.admin.add_members("tenant:globex", "alice")
    (note,) = (await bring_back(new, store)).notes
    for name in ("alice", "bob"):
        assert not (await new.admin.test_access(name, "read", "topic:globex.orders")).allowed
    assert (await new.admin.test_access("bob", "read", "topic:acme.orders")).allowed
    assert [each.name for each in await new.admin.list_tokens()] == ["bob"]
    assert not await new.admin.list_users()
    assert note.endswith("another tenant now: alice")

"""No group, whatever its size or its name's past, keeps a promotion from ending."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace

import pytest

from millpond import mirror
from millpond._core.backup.snapshot import GroupPosition
from millpond._transport.admin.groups import ask_coordinator
from millpond._transport.backup import restoring
from millpond._transport.backup.standby import read_role, set_role
from millpond.backup import back_up, opened, restore
from millpond.errors import ClusterReadOnly, Forbidden, InvalidRequest
from millpond.mirror._staging import Staging
from millpond.v1.groups_pb2 import DescribeGroupRequest
from millpond_broker.rpc.calls import MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX
from tests.integration.mirror.pair import send
from tests.integration.security.secured import secured
from tests.support.waiting import WAIT_SECONDS, until

NOTE = "\N{GRINNING FACE}" * 4096
"""The largest note."""


async def set_position(client, group, topic):
    await restoring.set_positions(client.connection, group, [GroupPosition(topic, 0, 1)], {})


async def groups_and_queues(client):
    groups = [each.group for each in await client.admin.list_groups()]
    return groups, [(each.topic, each.group) for each in await client.admin.list_queues()]


async def test_names_that_have_changed_their_kind_since_a_move_can_move_back(pair):
    east = pair.source
    west = pair.standby
    await east.admin.create_topic("t", partitions=1)
    await send(east, "t", b"read")
    await set_position(east, "was-group", "t")
    await east.admin.alter_queue("t", "was-queue")
    await pair.mirror_once()
    await mirror.promote(west, drain_source=east)

    await west.admin.delete_group("was-group")
    await west.admin.delete_queue("t", "was-queue")
    await west.admin.alter_queue("t", "was-group")
    await set_position(west, "was-queue", "t")
    await pair.reversed.mirror_once()
    promoted = await mirror.promote(east, drain_source=west)
    assert promoted.notes == ()
    assert await groups_and_queues(east) == (["was-queue"], [("t", "was-group")])


async def test_a_group_of_a_deleted_topic_does_not_take_the_name_of_a_queue(pair):
    admin = pair.source.admin
    await admin.create_topic("old", partitions=1)
    await admin.create_topic("new", partitions=1)
    await send(pair.source, "old", b"read")
    await set_position(pair.source, "billing", "old")
    await pair.mirror_once()
    await admin.delete_topic("old")
    await admin.delete_group("billing")
    await admin.alter_queue("new", "billing")
    await pair.mirror_once()
    assert (await mirror.promote(pair.standby)).deleted == ("old",)
    assert await groups_and_queues(pair.standby) == ([], [("new", "billing")])


async def test_a_queue_of_a_deleted_topic_yields_its_name_to_a_group(pair):
    admin = pair.source.admin
    for name in ("old", "new"):
        await admin.create_topic(name, partitions=1)
        await send(pair.source, name, b"read")
    async with pair.source.worker("old", group="billing") as worker:
        await (await anext(aiter(worker))).ack()
    await pair.mirror_once()
    await admin.delete_queue("old", "billing")
    await admin.delete_topic("old")
    await set_position(pair.source, "billing", "new")
    await pair.mirror_once()
    promoted = await mirror.promote(pair.standby)
    assert (promoted.queues, promoted.missing) == (0, ())
    assert ["'billing' of old" in note for note in promoted.notes] == [True]
    assert await groups_and_queues(pair.standby) == (["billing"], [])


@pytest.mark.parametrize("way", ["promotion", "restore"])
async def test_a_group_that_began_at_the_end_skips_no_topic_that_came_while_it_was_stopped(
    pair, way, tmp_path
):
    admin = pair.source.admin
    for name in ("kept", "again", "log-old"):
        await admin.create_topic(name, partitions=1)
        await send(pair.source, name, b"before the group")
    subscriptions = {
        "named": (["kept", "again"], None),
        "alone": (["again"], None),
        "matching": ([], "log-.*"),
    }

    def member(client, group):
        names, pattern = subscriptions[group]
        return client.consumer(*names, pattern=pattern, group=group, start="end")

    for group in subscriptions:
        async with member(pair.source, group) as consumer:

            async def has_begun(consumer=consumer, group=group):
                await consumer.poll(1, 0.01)
                return any(each.committed for each in (await admin.describe_group(group)).offsets)

            await until(has_begun)
    await admin.delete_topic("again")
    for name in ("again", "log-new"):
        await admin.create_topic(name, partitions=1)
        await send(pair.source, name, b"new")

    if way == "promotion":
        await pair.mirror_once()
        await mirror.promote(pair.standby)
    else:
        async with opened(str(tmp_path / "backup"), is_new=True) as store:
            await back_up(pair.source, store)
            await restore(pair.standby, store)
    for group in subscriptions:
        async with member(pair.standby, group) as consumer:
            assert [record.value for record in await consumer.poll(5, WAIT_SECONDS)] == [b"new"]


async def test_only_an_administrator_of_the_cluster_gets_at_the_beginnings_of_a_group(tmp_path):
    async with secured(tmp_path) as cluster:
        await cluster.admin.admin.add_rule("owner", "administer", "group:g")
        await restoring.add_beginnings(cluster.admin.connection, "g", {"gone": 0}, ["p"])
        connection = (await cluster.client("owner")).connection
        with pytest.raises(Forbidden, match="cluster"):
            await restoring.add_beginnings(connection, "g", {}, ["q"])
        request = DescribeGroupRequest(group="g", with_beginnings=True)
        with pytest.raises(Forbidden, match="cluster"):
            await ask_coordinator(connection, "DescribeGroup", "g", request, connection.deadline(None))
        for patterns in (["x" * 1025], [str(number) for number in range(1016)]):
            with pytest.raises(InvalidRequest, match="pattern"):
                await restoring.add_beginnings(cluster.admin.connection, "g", {}, patterns)


async def test_the_members_of_a_retired_cluster_do_not_hold_up_the_move_back(pair):
    east = pair.source
    west = pair.standby
    await east.admin.create_topic("t", partitions=1)
    await send(east, "t", b"read", b"unread")
    await set_position(east, "g", "t")
    member = await east.consumer("t", group="g", session_timeout=300)
    await pair.mirror_once()
    await mirror.promote(west, drain_source=east, drain_timeout=0)
    with suppress(ClusterReadOnly):
        await member.close()
    await pair.reversed.mirror_once()

    async def has_no_members():
        return not any(listed.members for listed in await east.admin.list_groups())

    await until(has_no_members)
    assert (await mirror.promote(east, drain_source=west)).groups == 1


async def test_readers_of_a_retired_cluster_get_its_records_and_then_an_error(pair):
    east = pair.source
    await east.admin.create_topic(
        "t", partitions=2, config={"cleanup_policy": "compact", "key_index": "true"}
    )
    async with east.table("t") as table, east.consumer("t") as consumer:
        await table.set(b"k", b"v")
        await mirror.retire(east, successor="west:7070")
        assert (await anext(consumer)).value == b"v"
        with pytest.raises(ClusterReadOnly) as ended:
            await anext(consumer)
        assert ended.value.other_address == "west:7070"
        await until(lambda: table._error is not None)
        with pytest.raises(ClusterReadOnly):
            table.get(b"k")
    with pytest.raises(ClusterReadOnly):
        await east.table("t", lazy=True).get(b"k")
    async with east.consumer("t", stop="end") as salvaging:
        assert [record.value async for record in salvaging] == [b"v"]


async def test_positions_that_exceed_one_request_are_stored_in_several(pair, monkeypatch):
    requests = []

    async def take(_connection, _method, _group, request, _deadline):
        requests.append(request)

    await pair.source.admin.create_topic("t", partitions=1)
    monkeypatch.setattr(restoring, "ask_coordinator", take)
    positions = [GroupPosition("t", number, 0, NOTE) for number in range(300)]
    await restoring.set_positions(pair.source.connection, "g", positions, {})
    assert max(request.ByteSize() for request in requests) <= REQUEST_BYTES_MAX
    assert [each.partition for request in requests for each in request.offsets] == [*range(300)]


async def test_a_moment_that_exceeds_one_answer_of_a_broker_can_be_read_again(pair):
    await pair.mirror_once()
    connection = pair.standby.connection
    await set_role(connection, await read_role(connection))
    staging = Staging(connection)
    await staging.load()
    positions = tuple(GroupPosition("t", number, 0, NOTE) for number in range(700))
    assert len(json.dumps(positions)) > MESSAGE_BYTES_MAX
    moment = staging.head.complete
    staging.head.complete = moment._replace(snapshot=replace(moment.snapshot, groups={"g": positions}))
    await staging.save()

    successor = Staging(connection)
    await successor.load()
    assert successor.head.complete.snapshot.groups["g"] == positions


async def repaired_group(client):
    """The group `g` is paused, and skips offset 1 of `t` and of `u`."""
    for name in ("t", "u"):
        await client.admin.create_topic(name, partitions=1)
        await send(client, name, b"0", b"1", b"2")
    async with client.consumer("t", "u", group="g"):
        pass
    for name in ("t", "u"):
        await set_position(client, "g", name)
        await client.admin.skip_record("g", name, partition=0, offset=1)
    await client.admin.pause_group("g")


async def repairs(client):
    found = await client.admin.describe_group("g")
    return found.state, {each.topic: each.skipped for each in found.offsets}


async def test_a_promotion_keeps_skips_and_pauses_and_brings_no_removed_one_back(pair):
    east, west = pair.source, pair.standby
    await repaired_group(east)
    await pair.mirror_once()
    assert (await mirror.promote(west, drain_source=east)).missing == ()
    assert await repairs(west) == ("paused", {"t": (1,), "u": (1,)})
    await west.admin.resume_group("g")
    await west.admin.unskip_record("g", "u", partition=0, offset=1)
    await pair.reversed.mirror_once()
    await mirror.promote(east, drain_source=west)
    assert await repairs(east) == ("empty", {"t": (1,), "u": ()})
    async with east.consumer("t", "u", group="g", stop="end") as consumer:
        assert sorted([(it.topic, it.offset) async for it in consumer]) == [("t", 2), ("u", 1), ("u", 2)]


async def test_a_deleted_topic_that_a_standby_keeps_has_its_skips(pair):
    await repaired_group(pair.source)
    await pair.mirror_once()
    await pair.source.admin.delete_topic("u")
    await pair.mirror_once()
    await mirror.promote(pair.standby)
    assert await repairs(pair.standby) == ("paused", {"t": (1,), "u": (1,)})


@pytest.mark.parametrize("topics", [(), ("t",)])
async def test_a_restore_keeps_skips_and_pauses_only_a_group_that_has_not_lived_on(pair, tmp_path, topics):
    await repaired_group(pair.source)
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(pair.source, store)
        assert (await restore(pair.standby, store, topics=topics)).missing == ()
        await pair.source.admin.resume_group("g")
        await restore(pair.source, store, topics=["t"], as_name="copy")
    assert await repairs(pair.standby) == ("paused", dict.fromkeys(topics or ("t", "u"), (1,)))
    assert await repairs(pair.source) == ("empty", {"copy": (1,), "t": (1,), "u": (1,)})

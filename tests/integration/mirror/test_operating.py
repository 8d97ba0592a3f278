"""An operator can rehearse a promotion, is warned, and is never told to destroy the cluster in use."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace

import pytest

import millpond
from millpond import mirror
from millpond._transport.backup.standby import read_role, set_role
from millpond.errors import ClusterReadOnly, InvalidConfig, InvalidRequest, StorageFull, Unauthenticated
from millpond.mirror import _promoting
from millpond.mirror._rights import follow_rights
from millpond.mirror._roles import acting, is_final
from millpond.mirror._staging import Staging
from tests.integration.mirror.pair import Pair, running, send, served_pair, topics, values
from tests.integration.security.secured import secured
from tests.support.served_broker import serving


async def refusal_of(pair):
    with pytest.raises(InvalidRequest) as refused:
        await mirror.run(pair.source, pair.standby)
    return refused.value.reason


async def fail_over(pair):
    await pair.mirror_once()
    await mirror.promote(pair.standby)


async def test_a_replaced_source_is_told_so_and_needs_a_reset_also_once_it_is_retired(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    await fail_over(pair)
    await send(pair.source, "t", b"only here")
    said = await refusal_of(pair)
    assert said.startswith("the source was replaced")
    assert f"mirror retire -b {pair.source.connection.bootstrap}" in said
    assert "reset" not in said
    assert "mirror retire" in await refusal_of(pair.reversed)

    await mirror.retire(pair.source, successor="west:7070")
    await mirror.retire(pair.source)
    with pytest.raises(ClusterReadOnly, match="west:7070"):
        await send(pair.source, "t", b"refused")
    assert "reset" not in await refusal_of(pair)
    assert "mirror reset" in await refusal_of(pair.reversed)
    assert await values(pair.source, "t") == [b"only here"]

    await mirror.reset(pair.source)
    await pair.reversed.mirror_once()
    with pytest.raises(InvalidRequest, match="is a standby"):
        await mirror.retire(pair.source)


async def test_no_reset_is_advised_if_each_cluster_has_once_replaced_the_other(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    await fail_over(pair)
    await mirror.reset(pair.source)
    await fail_over(pair.reversed)
    for direction in (pair, pair.reversed):
        said = await refusal_of(direction)
        assert "has once replaced the other" in said
        assert "reset" not in said


async def test_a_source_that_comes_back_empty_gets_no_advice_to_reset_the_only_copy(pair, tmp_path_factory):
    await pair.source.admin.create_topic("t", partitions=1)
    await pair.mirror_once()
    async with served_pair(tmp_path_factory.mktemp("empty")) as empty:
        returned = Pair(empty.source, pair.standby)
        before = await refusal_of(returned)
        await mirror.promote(pair.standby)
        after = await refusal_of(returned)
    assert "mirror promote" in before
    assert "was promoted" in after
    assert "reset" not in before + after


async def test_a_source_that_was_retired_by_hand_does_not_pass_for_drained(pair):
    await pair.mirror_once()
    await mirror.retire(pair.source)
    for dry_run in (True, False):
        with pytest.raises(InvalidRequest, match="cannot be drained"):
            await mirror.promote(pair.standby, drain_source=pair.source, dry_run=dry_run)


async def test_a_dry_run_foretells_the_promotion_and_lets_the_mirror_go_on(pair):
    for name in ("t", "gone"):
        await pair.source.admin.create_topic(name, partitions=1)
    await pair.source.admin.alter_queue("t", "g", retries=[1])
    async with pair.source.producer() as producer:
        await producer.schedule("t", b"later", delay=3600)
    async with pair.mirroring():
        await pair.caught_up()
        await pair.source.admin.delete_topic("gone")
        await pair.caught_up()
        assert (await mirror.promote(pair.standby, drain_source=pair.source, dry_run=True)).deleted == ()
        await mirror.promote(pair.standby, dry_run=True)
        await send(pair.source, "t", b"after the rehearsal")
        await pair.caught_up()
    foretold = await mirror.promote(pair.standby, dry_run=True)
    assert (foretold.queues, foretold.scheduled, foretold.deleted) == (1, 1, ("gone",))
    assert foretold == replace(await mirror.promote(pair.standby), is_dry_run=True)


async def test_a_standby_that_is_too_old_stays_a_standby(pair):
    await pair.mirror_once()
    await asyncio.sleep(0.01)
    for options in ({}, {"dry_run": True}, {"drain_source": pair.source}):
        with pytest.raises(InvalidRequest, match="s old"):
            await mirror.promote(pair.standby, max_age=0.001, **options)
    with pytest.raises(InvalidConfig, match="max_age"):
        await mirror.promote(pair.standby, max_age=0)
    assert (await mirror.status(pair.standby)).role == "standby"
    await mirror.promote(pair.standby, max_age=3600)


async def test_a_kept_topic_takes_none_of_its_tenants_room_also_if_the_promotion_is_repeated(
    pair, monkeypatch
):
    admin = pair.source.admin
    await admin.set_quota("tenant:acme", stored_bytes=30_000, topics=2, connections=5)
    await admin.set_quota("tenant:other", topics=1)
    await admin.create_topic("acme.old", partitions=1)
    await send(pair.source, "acme.old", os.urandom(20_000))
    await pair.mirror_once()
    await admin.delete_topic("acme.old")
    await pair.mirror_once()

    async def limits():
        return {(it.subject, it.limit): it.maximum for it in await pair.standby.admin.describe_quotas()}

    async def fail(*_args, **_options):
        raise StorageFull(path="planted")

    before = await limits()
    (note,) = (await mirror.promote(pair.standby, dry_run=True)).notes
    assert note.endswith("quota set tenant:acme stored_bytes=30000 topics=2")
    assert await limits() == before
    with monkeypatch.context() as patch:
        patch.setattr(_promoting, "schedule_again", fail)
        with pytest.raises(StorageFull):
            await mirror.promote(pair.standby)
    assert (await mirror.promote(pair.standby)).notes == (note,)
    raised = {("tenant:acme", "stored_bytes"): pytest.approx(50_500, abs=500), ("tenant:acme", "topics"): 3}
    assert await limits() == before | raised
    assert await topics(pair.standby) == ["acme.old"]


async def test_both_administrators_tokens_work_in_the_standby_and_are_revoked_apart(tmp_path):
    async with secured(tmp_path / "source") as source, secured(tmp_path / "standby") as standby:
        async with running(source.admin, standby.admin):
            pass
        assert not (await mirror.promote(standby.admin)).warning
        token = source.tokens["admin"]
        async with millpond.connect(standby.served.address, token=token) as client:
            assert len(await client.admin.list_tokens()) == 2

        await standby.admin.admin.revoke_token(token)
        with pytest.raises(InvalidRequest, match="another one has the id 'admin-1'"):
            await standby.admin.admin.revoke_token(token)
        assert [each.id for each in await standby.admin.admin.list_tokens()] == ["admin-1"]
        with pytest.raises(Unauthenticated):
            async with millpond.connect(standby.served.address, token=token) as client:
                await client.admin.list_tokens()


async def test_a_mirror_stops_once_only_its_source_is_secured(tmp_path):
    async with serving(tmp_path / "standby") as served, millpond.connect(served.address) as standby:
        async with serving(tmp_path / "source") as opened, millpond.connect(opened.address) as source:
            await source.admin.create_topic("salaries")
            async with running(source, standby):
                pass
        async with secured(tmp_path / "source") as source:
            with pytest.raises(InvalidRequest, match=r"security\.required"):
                await mirror.run(source.admin, standby)
            with pytest.raises(InvalidRequest, match=r"security\.required"):
                await mirror.promote(standby, drain_source=source.admin)
            with acting(standby):  # what a running mirror does every few seconds
                await set_role(standby.connection, await read_role(standby.connection))
                staging = Staging(standby.connection)
                await staging.load()
                with pytest.raises(InvalidRequest) as raised:
                    await follow_rights(source.admin.connection, standby.connection, staging)
            assert is_final(raised.value)
            assert (await mirror.status(source.admin)).role == "primary"
        assert (await mirror.status(standby)).warning == raised.value.reason

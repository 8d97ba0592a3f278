"""Issuers go with the rights: into a backup, and to a standby."""

from __future__ import annotations

import pytest
import pytest_asyncio

import millpond
from millpond import mirror
from millpond.backup import back_up, opened, restore, restore_rights
from millpond.errors import Unauthenticated
from tests.integration.mirror.pair import running, topics
from tests.integration.security.secured import secured
from tests.support.provider import Provider
from tests.support.waiting import until


@pytest.fixture
def provider():
    with Provider() as started:
        yield started


@pytest_asyncio.fixture
async def old(tmp_path, provider):
    """A cluster in which the provider's group `support` may read a topic."""
    async with secured(tmp_path / "old") as cluster:
        admin = cluster.admin.admin
        await admin.create_topic("orders", partitions=1)
        await admin.add_issuer("corp", provider.url, audience="millpond", groups_claim="groups")
        await admin.add_rule("corp:group:support", "read", "topic:orders")
        yield cluster.admin


@pytest_asyncio.fixture
async def new(tmp_path):
    async with secured(tmp_path / "new") as cluster:
        yield cluster.admin


@pytest_asyncio.fixture
async def store(tmp_path):
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        yield store


async def audiences(client):
    return {issuer.name: issuer.audience for issuer in await client.admin.list_issuers()}


async def wait_for_audiences(client, **expected):
    async def has_them():
        return await audiences(client) == expected

    await until(has_them)


async def topics_of_support(cluster, provider):
    token = provider.token(groups=["support"])
    async with millpond.connect(cluster.connection.bootstrap, token=token) as client:
        return await topics(client)


async def test_people_sign_in_to_a_restored_cluster(old, new, store, provider):
    await back_up(old, store)
    await restore(new, store)
    assert await topics_of_support(new, provider) == ["orders"]


async def test_a_restore_needs_no_provider(old, new, store, provider):
    provider.is_down = True
    await back_up(old, store)
    await restore(new, store)
    assert await audiences(new) == {"corp": "millpond"}


async def test_an_issuer_that_was_removed_after_a_snapshot_returns_only_on_request(old, new, store):
    first = await back_up(old, store)
    await old.admin.remove_issuer("corp")
    await back_up(old, store)
    restored = await restore(new, store, snapshot=first.id)
    assert "withdrawn since the snapshot: issuer corp" in " ".join(restored.notes)
    assert await audiences(new) == {}
    assert (await restore_rights(new, store, snapshot=first.id)).added == ("issuer corp",)


async def test_a_restore_neither_changes_an_issuer_nor_undoes_its_removal(old, new, store, provider):
    await back_up(old, store)
    await new.admin.add_issuer("corp", provider.url, audience="other")
    await restore_rights(new, store)
    assert await audiences(new) == {"corp": "other"}
    await new.admin.remove_issuer("corp")
    await restore(new, store)
    assert await audiences(new) == {}


async def test_people_sign_in_to_a_promoted_standby_while_the_provider_is_down(old, new, provider):
    async with running(old, new):
        await topics_of_support(new, provider)
    provider.is_down = True
    await mirror.promote(new)
    assert await topics_of_support(new, provider) == ["orders"]


async def test_a_standby_follows_a_change_and_a_removal(old, new, provider):
    async with running(old, new):
        await old.admin.add_issuer("corp", provider.url, audience="other", replace=True)
        await wait_for_audiences(new, corp="other")
        await old.admin.remove_issuer("corp")
        await wait_for_audiences(new)
    with pytest.raises(Unauthenticated):
        await topics_of_support(new, provider)


@pytest.mark.parametrize("is_first_mirror", [True, False])
async def test_a_mirror_keeps_the_issuer_and_the_group_by_which_it_administers(old, new, is_first_mirror):
    if not is_first_mirror:
        async with running(old, new):
            pass
    with Provider() as own:
        await new.admin.add_issuer("west", own.url, audience="millpond", groups_claim="groups")
        await new.admin.add_rule("west:group:ops", "administer", "cluster")
        token = own.token(groups=["staff", "ops"])
        async with millpond.connect(new.connection.bootstrap, token=token) as caller, running(old, caller):
            assert sorted(await audiences(caller)) == ["corp", "west"]

"""A copy neither claims what it lacks, nor destroys what only it has (rules 25 and M3)."""

from __future__ import annotations

import asyncio
import shutil
import time
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import millpond
from millpond import mirror
from millpond.backup import back_up, opened, restore
from millpond.errors import InvalidRequest
from millpond.mirror import _staging
from millpond.mirror._following import Follower
from tests.integration.mirror.pair import Pair, send, values
from tests.support.served_broker import serving
from tests.support.waiting import until


class Source:
    """A broker whose directory can be put back, so that it uses the same leader epochs again."""

    def __init__(self, directory):
        self._directory = directory / "source"
        self._copy = directory / "last night"

    @asynccontextmanager
    async def running(self):
        async with serving(self._directory) as broker, millpond.connect(broker.address) as client:
            yield client

    async def begin(self, **config):
        async with self.running() as client:
            await client.admin.create_topic("orders", partitions=1, config=config)
            await client.admin.create_topic("prices", partitions=1, config={"cleanup_policy": "compact"})
            await send(client, "orders", b"old")
        shutil.copytree(self._directory, self._copy)

    def copy_while_running(self):
        shutil.rmtree(self._copy)
        shutil.copytree(self._directory, self._copy)

    def put_back(self):
        shutil.rmtree(self._directory)
        shutil.copytree(self._copy, self._directory)


@pytest.fixture
def source(tmp_path):
    return Source(tmp_path)


@pytest.fixture
async def standby(tmp_path):
    async with serving(tmp_path / "standby") as broker, millpond.connect(broker.address) as client:
        yield client


async def lose_two_orders(source, standby):
    """The metadata stay as they are, so that only the log shows the loss."""
    async with source.running() as client:
        source.copy_while_running()
        await send(client, "orders", b"lost", b"lost")
        await Pair(client, standby).mirror_once()
    source.put_back()


@pytest.mark.parametrize("count", [0, 2, 3], ids=["shorter", "as long", "longer"])
async def test_a_mirror_stops_until_the_loss_is_accepted(source, standby, count):
    await source.begin()
    await lose_two_orders(source, standby)
    async with source.running() as client:
        await send(client, "orders", *[b"new"] * count)
        with pytest.raises(InvalidRequest, match="lost data: orders-0") as stopped:
            await mirror.run(client, standby)
        status = await mirror.status(standby)
        assert status.problem.endswith(f"--accept-loss {status.loss}")
        assert await values(standby, "orders") == [b"old", b"lost", b"lost"]
        with pytest.raises(InvalidRequest, match=status.loss):
            await mirror.run(client, standby, accept_loss="another")
        with pytest.raises(InvalidRequest, match=status.loss):
            await mirror.promote(standby, drain_source=client)
        assert status.problem in str(stopped.value)

        pair = Pair(client, standby)
        async with pair.mirroring(accept_loss=status.loss):
            assert (await pair.caught_up()).loss == ""
        assert await values(standby, "orders") == [b"old", *[b"new"] * count]


async def test_a_loss_that_a_topic_allows_is_followed_with_a_note(source, standby):
    await source.begin(unclean_election="true")
    await lose_two_orders(source, standby)
    async with source.running() as client:
        await send(client, "orders", b"new", b"new")
        (note,) = (await Pair(client, standby).mirror_once()).notes
    assert "orders is copied anew" in note.text
    assert await values(standby, "orders") == [b"old", b"new", b"new"]


async def test_an_idle_topic_is_copied_anew_if_the_standby_loses_its_records(source, tmp_path, monkeypatch):
    between_moments = asyncio.Lock()
    copy_moment = Follower.copy_moment

    async def copy_unless_held(follower):
        async with between_moments:
            return await copy_moment(follower)

    monkeypatch.setattr(Follower, "copy_moment", copy_unless_held)
    await source.begin(unclean_election="true")
    async with source.running() as client, AsyncExitStack() as brokers:
        broker = await brokers.enter_async_context(serving(tmp_path / "standby"))
        async with millpond.connect(broker.address) as standby:
            pair = Pair(client, standby)
            async with pair.mirroring():
                await pair.caught_up()
                async with between_moments:  # so that the mirror meets no error, and keeps what it knows
                    await brokers.aclose()
                    (log,) = (tmp_path / "standby" / "partitions").glob("orders-0-*")
                    shutil.rmtree(log)
                    await brokers.enter_async_context(serving(tmp_path / "standby", listen=broker.address))

                async def is_noted():
                    return any("orders is copied anew" in it.text for it in (await pair.caught_up()).notes)

                await until(is_noted)
                await pair.caught_up()
            assert await values(standby, "orders") == [b"old"]


@pytest.mark.parametrize("new_topics", [0, 5], ids=["behind", "caught up"])
async def test_a_mirror_stops_for_a_source_that_has_lost_only_whole_topics(
    source, standby, monkeypatch, new_topics
):
    monkeypatch.setattr("millpond.mirror._losses.BEHIND_SECONDS", 0.01)
    await source.begin()
    async with source.running() as client:
        await client.admin.create_topic("t0", partitions=1)
        await send(client, "t0", b"only here")
        await Pair(client, standby).mirror_once()
    source.put_back()
    async with source.running() as client:
        for number in range(new_topics):
            await client.admin.create_topic(f"t{number}", partitions=1)
        with pytest.raises(InvalidRequest, match="lost data: its metadata"):
            await mirror.run(client, standby)
    assert await values(standby, "t0") == [b"only here"]


async def test_backups_go_on_after_their_cluster_has_lost_whole_leader_epochs(source, tmp_path):
    await source.begin()
    async with opened(str(tmp_path / "backups"), is_new=True) as store:
        for _ in range(3):
            async with source.running() as client:
                await send(client, "orders", b"lost")
                await back_up(client, store)
        source.put_back()
        async with source.running() as client:
            saved = await back_up(client, store)
    assert saved.records == 1
    assert "orders-0 no longer has records" in saved.notes[0]


async def test_a_backup_has_nothing_of_a_history_that_its_cluster_has_left(source, standby, tmp_path):
    async def fill(client, word):
        await send(client, "orders", word)
        async with client.producer() as producer:
            await producer.send("prices", word, key=word)
            await producer.send("prices", word, key=b"last")
            await producer.schedule("orders", word, delay=3600)

    await source.begin()
    async with opened(str(tmp_path / "backups"), is_new=True) as store:
        async with source.running() as client:
            await fill(client, b"lost")
            await back_up(client, store)
        source.put_back()
        async with source.running() as client:
            await fill(client, b"new")
            async with client.producer() as producer:
                await producer.send("prices", b"newer", key=b"last")
            await client.admin.compact_topic("prices")  # so its last copied record cannot be compared
            saved = await back_up(client, store)
        assert "orders-0 no longer has records that were backed up" in saved.notes[0]
        await restore(standby, store, snapshot=saved.id)
    assert await values(standby, "orders") == [b"old", b"new"]
    assert await values(standby, "prices") == [b"new", b"newer"]
    assert [each.value for each in await standby.admin.list_scheduled("orders", values=True)] == [b"new"]


async def test_a_topic_that_was_made_anew_is_followed_with_a_note(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    await pair.mirror_once()
    await pair.source.admin.delete_topic("t")
    await pair.source.admin.create_topic("t", partitions=1)
    (note,) = (await pair.mirror_once()).notes
    assert "made t anew" in note.text


async def test_the_age_of_a_standby_does_not_depend_on_the_mirrors_clock(pair, monkeypatch):
    class Ahead:
        @staticmethod
        def time_ns():
            return time.time_ns() + 600 * 10**9

    monkeypatch.setattr(_staging, "time", Ahead)
    monkeypatch.setattr("millpond.backup._copying.time", Ahead)
    status = await pair.mirror_once()
    assert status.moment.timestamp() < time.time()
    assert status.age > 0


async def test_a_transaction_that_outlasts_the_clients_timeout_only_delays_a_moment(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    statuses = asyncio.Queue()

    async def is_waiting():
        return "still waiting for the transaction" in (await mirror.status(pair.standby)).problem

    async with (
        millpond.connect(pair.source.connection.bootstrap) as source,
        millpond.connect(pair.standby.connection.bootstrap) as standby,
        pair.source.producer(transactional_id="slow") as producer,
    ):
        async with producer.transaction():
            await producer.send("t", b"slow")
            await send(pair.source, "t", b"behind it")
            source.connection.timeout = 1.0
            running = asyncio.create_task(mirror.run(source, standby, on_status=statuses.put_nowait))
            await until(is_waiting)
        first = await statuses.get()
        running.cancel()
        await asyncio.wait([running])
    assert (first.moment is not None, first.problem) == (True, "")

"""The time limits of single calls on a slow link (rules N3 and N4). In virtual time."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

from millpond._core.cluster_view import Unreached
from millpond._platform.background import Tasks
from millpond._transport.admin.metadata import wait_for_all_leaders
from millpond._transport.admin.topics import ADMIN
from millpond._transport.connection.aliases import Aliases
from millpond._transport.connection.channel import Link
from millpond._transport.connection.connection import METADATA, Connection
from millpond._transport.connection.detours import Detours
from millpond._transport.connection.retry import Retry
from millpond.errors import ClusterUnavailable, OperationTimeout
from millpond_broker.rpc.server import SILENCE_MS
from tests.sim.loop import SimLoop, simulated

ANSWER = SimpleNamespace(cluster_id=b"c", told_by=1, version=7)


class FarLink:
    """An answer takes `seconds`. The direct way fails for `why` during the first `opening_s`."""

    address, broker_id, is_misled, is_tunnelled, progress_at = "far:1", 1, False, False, 0.0
    id = broker_id

    def __init__(self, seconds, opening_s=0.0, why="connection timed out"):
        self.seconds, self.why, self.now = seconds, why, asyncio.get_running_loop().time
        self.open_at = self.now() + opening_s

    def go_through(self, dial):
        self.is_tunnelled = dial is not None

    async def call(self, _service, method, _request, timeout):
        if not self.is_tunnelled and self.now() < self.open_at:
            raise ClusterUnavailable(tried={self.address: self.why})
        await asyncio.sleep(min(timeout, self.seconds))
        if timeout < self.seconds:
            raise OperationTimeout(what=method, timeout=timeout)
        return ANSWER

    async def close(self):
        pass


def run(story):
    with simulated(SimLoop()) as loop:
        return loop.run_for(story(), 2000)


@pytest.mark.parametrize(("opening_s", "is_tunnelled"), [(5, False), (1000, True)])
def test_a_far_broker_gets_a_tunnel_unless_the_direct_way_is_only_slow_too(opening_s, is_tunnelled):
    async def story():
        link, entry, tasks = FarLink(6, opening_s), FarLink(6), Tasks("tests")
        view = SimpleNamespace(cluster_id=b"c", brokers={1: link})
        aliases = Aliases((), tasks, lambda: view, None, None)
        detours = Detours(
            tasks, lambda: view, lambda: entry, lambda _: FarLink(6, opening_s), list, aliases=aliases
        )
        detours.unreached(link)
        await detours.find_way(link)
        await tasks.stop()
        return link.is_tunnelled

    assert run(story) is is_tunnelled


@pytest.mark.parametrize("seconds", [6, 30, 200])
def test_a_slow_answer_arrives_although_another_broker_is_down(seconds):
    async def story():
        connection = Connection(("far:1", "down:1"), "tests", 1000.0)
        far, down = FarLink(seconds), FarLink(0, 10_000, Unreached.REFUSED)
        connection.link = lambda where: down if where == "down:1" else far
        assert await connection.call_any(METADATA, "M", None, connection.deadline(None)) is ANSWER

    run(story)


def test_a_leaders_answer_arrives_however_long_it_takes():
    async def story():
        connection = Connection(("far:1",), "tests", 1500.0)
        far = FarLink(300)
        connection.link = lambda _: far
        retry = Retry(connection, connection.deadline(None))
        assert await retry.call_routed(lambda _: 1, METADATA, "M", None) is ANSWER

    run(story)


@pytest.mark.parametrize("seconds", [3, 100])
def test_a_far_broker_gets_the_time_to_confirm_a_change(seconds):
    async def story():
        connection = Connection(("far:1",), "tests", 1000.0)
        far = FarLink(seconds)
        connection.link = lambda _: far
        brokers = {1: SimpleNamespace(id=1, state="running")}
        connection.view = SimpleNamespace(cluster_id=b"c", version=7, brokers=brokers)
        await wait_for_all_leaders(connection, 7, connection.deadline(None))

    run(story)


def test_the_client_speaks_on_the_connection_of_a_long_call_even_after_leaving_it(monkeypatch):
    """Otherwise the broker would ping, and hang up because its ping waits behind the answer."""
    heard = []

    class Channel:
        def unary_unary(self, path, **_codec):
            async def call(_request, **_options):
                heard.append((self, asyncio.get_running_loop().time()))
                await asyncio.sleep(1 if path.endswith("Describe") else 100)

            return call

    async def story():
        link = Link("far:1", "tests", lambda: None)
        calling = asyncio.create_task(link.call(ADMIN, "CreateTopic", None, 200))
        await asyncio.sleep(1)
        link._channel.leave_connection()
        await calling
        heard.append((heard[0][0], asyncio.get_running_loop().time()))
        await asyncio.sleep(100)

    monkeypatch.setattr("grpc.aio.insecure_channel", lambda *_, **__: Channel())
    run(story)
    channels, times = zip(*heard, strict=True)
    assert len(set(channels)) == 1
    assert max(later - earlier for earlier, later in pairwise(times)) < SILENCE_MS / 1000
    assert times[-1] - times[0] == pytest.approx(100)


@pytest.mark.parametrize("was_silent", [False, True])
def test_a_lengthened_wait_for_a_hung_broker_ends_when_another_is_back(was_silent):
    async def story():
        connection = Connection(("far:1", "back:1"), "tests", 1000.0)
        hung, back = FarLink(10_000), FarLink(10_000) if was_silent else FarLink(0, 40, Unreached.REFUSED)
        back.address = "back:1"
        connection.link = {"far:1": hung, "back:1": back}.get
        calling = asyncio.create_task(connection.call_any(METADATA, "M", None, connection.deadline(None)))
        await asyncio.sleep(40)
        if was_silent:
            back.seconds, connection.watch.address = 0, back.address
        assert await asyncio.wait_for(calling, 3) is ANSWER

    run(story)

"""Racing addresses: a silent one stops nobody, and nothing of the losers is left."""

import asyncio
import socket

import pytest

from millpond._streams import race as racing
from millpond._streams.frame_socket import connect
from millpond._streams.race import race
from tests.support.waiting import WAIT_SECONDS, until


async def test_the_last_of_very_many_addresses_wins_and_the_silent_ones_are_ended():
    async def attempt(number):
        return number if number == 499 else await asyncio.Event().wait()

    before = asyncio.all_tasks()
    async with asyncio.timeout(WAIT_SECONDS):
        assert await race(range(500), attempt) == 499
    assert asyncio.all_tasks() - before == set()


async def test_a_failure_begins_the_next_attempt_at_once_and_a_success_spares_the_rest(monkeypatch):
    monkeypatch.setattr(racing, "HEAD_START_SECONDS", 1e6)
    monkeypatch.setattr(racing, "SPREAD_SECONDS_MAX", 1e6)
    asked = []

    async def attempt(name):
        asked.append(name)
        return name if name == "b" else None

    assert await race("abc", attempt) == "b"
    assert await race("xy", attempt) is None
    assert asked == list("abxy")


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_every_result_is_returned_or_discarded(is_cancelled):
    begun, discarded, go = [], [], asyncio.Event()

    async def attempt(name):
        begun.append(name)
        await go.wait()
        return name

    running = asyncio.create_task(race("ab", attempt, discarded.append))
    await until(lambda: len(begun) == 2)
    go.set()
    if is_cancelled:
        running.cancel()
    await asyncio.wait([running])
    assert discarded == (["a", "b"] if is_cancelled else ["b"])
    assert running.cancelled() if is_cancelled else running.result() == "a"


async def test_a_name_is_reached_although_its_first_address_drops_packets(monkeypatch):
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),  # the kernel ignores all who come after this one
        socket.create_server(("127.0.0.1", 0)) as alive,
    ):
        found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", each.getsockname()) for each in (full, alive)]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        async with asyncio.timeout(60):
            with await connect("brokers.test", 1) as made:
                assert made.getpeername() == alive.getsockname()

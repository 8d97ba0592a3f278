"""Requests that come slowly to a Kafka gateway: how much of them it holds, and for how long."""

from __future__ import annotations

import asyncio
import struct
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from millpond_gateway.kafka import gateway as module
from millpond_gateway.kafka.framing import (
    ARRIVE_SECONDS,
    CROWDED_SECONDS,
    REQUEST_BYTES_MAX,
    UNAUTHENTICATED_BYTES_MAX,
    KafkaLink,
)
from millpond_gateway.kafka.gateway import Gateway, Options
from millpond_gateway.shared.tasks import Background

NAME = b"x" * 586
REQUEST = struct.pack(">ihhih", 10 + len(NAME), 18, 0, 1, len(NAME)) + NAME
"""It asks for versions, and has 600 bytes."""


class Client:
    """One connection, and what the server does with it."""

    def __init__(self, server: SimpleNamespace) -> None:
        self.is_read, self.is_closed = True, False
        self.answered = asyncio.Event()
        self.link = KafkaLink(server.gateway)
        self.link.open_links = server.links
        self.link.connection_made(self)

    def sends(self, data: bytes) -> None:
        self.link.data_received(data)

    def get_extra_info(self, name: str):
        return ("127.0.0.1", 9092) if name.endswith("name") else None

    def set_write_buffer_limits(self, high: int) -> None: ...

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self) -> None:
        self.is_read = True

    def write(self, data: bytes) -> None:
        self.answered.set()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.is_closed = True

    def is_closing(self) -> bool:
        return False

    def abort(self) -> None: ...


async def connected(server: SimpleNamespace) -> Client:
    """A client that has had an answer."""
    client = Client(server)
    client.sends(REQUEST)
    await client.answered.wait()
    client.answered.clear()
    return client


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "BACKLOG_BYTES_MAX", 1000)
    clusters = SimpleNamespace(use=lambda _: nullcontext(SimpleNamespace()), refuses_anonymous=False)
    async with Background() as background:
        server = SimpleNamespace(gateway=Gateway(Options(), clusters, None, background, None), links=set())
        yield server
        for link in list(server.links):
            link.connection_lost(None)


async def test_with_too_much_of_unfinished_requests_one_after_the_other_is_read_to_its_end(server):
    clients = [await connected(server) for _ in range(4)]
    for client in clients[:3]:
        client.sends(REQUEST[:400])
    clients[1].sends(REQUEST[400:410])
    assert [client.is_read for client in clients] == [True, False, False, True]
    clients[3].sends(REQUEST)  # whoever sends whole requests is served meanwhile
    await clients[3].answered.wait()
    assert clients[3].is_read
    clients[0].sends(REQUEST[400:])
    assert [client.is_read for client in clients] == [False, True, False, True]
    await clients[0].answered.wait()
    assert all(client.is_read for client in clients)


async def test_who_leaves_in_the_middle_of_a_request_makes_room(server):
    one, other = await connected(server), await connected(server)
    one.sends(struct.pack(">i", 5000) + bytes(1500))
    other.sends(REQUEST[:2])
    assert not other.is_read
    one.link.connection_lost(None)
    assert other.is_read
    other.sends(REQUEST[2:])
    await other.answered.wait()


async def test_who_does_not_read_answers_lets_others_go_first(server):
    one, other = await connected(server), await connected(server)
    for client in (one, other):
        client.sends(REQUEST[:550])
    assert (one.is_read, other.is_read) == (True, False)
    one.link.pause_writing()
    assert (one.is_read, other.is_read) == (False, True)
    other.sends(REQUEST[550:])
    await other.answered.wait()
    one.link.resume_writing()
    assert one.is_read


@pytest.mark.parametrize(("is_crowded", "seconds"), [(False, ARRIVE_SECONDS), (True, CROWDED_SECONDS)])
async def test_a_request_has_to_arrive_in_time(server, is_crowded: bool, seconds: float):
    client = await connected(server)
    begun = asyncio.get_running_loop().time()
    client.sends(REQUEST[:100])
    client.link.enforce_timeouts(begun + seconds - 1, is_crowded=is_crowded)
    client.sends(REQUEST[100:200])
    assert not client.is_closed
    client.link.enforce_timeouts(begun + seconds + 1, is_crowded=is_crowded)
    assert client.is_closed


async def test_who_waits_for_an_answer_has_time_for_the_next_request(server):
    client = await connected(server)
    late = asyncio.get_running_loop().time() + 2 * ARRIVE_SECONDS
    client.sends(REQUEST + REQUEST[:100])
    client.link.enforce_timeouts(late, is_crowded=True)
    await client.answered.wait()
    client.link.enforce_timeouts(late + CROWDED_SECONDS - 1, is_crowded=True)
    assert not client.is_closed
    client.link.enforce_timeouts(late + CROWDED_SECONDS + 1, is_crowded=True)
    assert client.is_closed


@pytest.mark.parametrize("is_refused", [False, True])
async def test_who_has_to_sign_in_first_sends_only_small_requests(server, is_refused: bool):
    server.gateway.clusters.refuses_anonymous = is_refused
    for size, is_too_large in (
        (UNAUTHENTICATED_BYTES_MAX, False),
        (UNAUTHENTICATED_BYTES_MAX + 1, is_refused),
        (REQUEST_BYTES_MAX, is_refused),
        (REQUEST_BYTES_MAX + 1, True),
    ):
        client = await connected(server)
        client.sends(struct.pack(">i", size))
        assert client.is_closed is is_too_large, size

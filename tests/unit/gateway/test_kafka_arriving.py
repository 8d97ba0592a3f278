"""Requests that come slowly to a Kafka gateway: how much of them it holds, and for how long."""

from __future__ import annotations

import asyncio
import struct
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from millpond_gateway.kafka.framing import (
    ARRIVE_SECONDS,
    REQUEST_BYTES_MAX,
    UNAUTHENTICATED_BYTES_MAX,
    KafkaLink,
)
from millpond_gateway.kafka.gateway import Gateway, Options
from millpond_gateway.shared.budget import ALLOWANCE_BYTES, CROWDED_SECONDS, Budget
from millpond_gateway.shared.listener import COPIES, READ_BYTES_MAX
from millpond_gateway.shared.tasks import Background

NAME = b"x" * 586
REQUEST = struct.pack(">ihhih", 10 + len(NAME), 18, 0, 1, len(NAME)) + NAME
"""It asks for versions, and has 600 bytes."""
LARGE_BYTES = 400_000
LARGE = struct.pack(">i", LARGE_BYTES) + bytes(LARGE_BYTES - 1)
"""A request that lacks its last byte. The budget has room for one and a half of these."""


class Client:
    """One connection, and what the server does with it."""

    def __init__(self, server: SimpleNamespace) -> None:
        self.is_read, self.is_closed = True, False
        self.answered = asyncio.Event()
        self.link = KafkaLink(server.gateway)
        self.link.open_links = server.links
        self.link.read_buffer = memoryview(bytearray(READ_BYTES_MAX))
        self.link.connection_made(self)
        self.unread = b""

    def sends(self, data: bytes) -> None:
        """Add to the bytes in the socket, which the link reads as far as it wants."""
        self.unread += data
        while self.unread and self.is_read:
            buffer = self.link.get_buffer(-1)
            size = min(len(buffer), len(self.unread))
            buffer[:size], self.unread = self.unread[:size], self.unread[size:]
            self.link.buffer_updated(size)

    def get_extra_info(self, name: str):
        return ("127.0.0.1", 9092) if name.endswith("name") else None

    def get_write_buffer_size(self) -> int:
        return COPIES * 2 * LARGE_BYTES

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
async def server():
    clusters = SimpleNamespace(
        use=lambda _: nullcontext(SimpleNamespace(share=None)), refuses_anonymous=False
    )
    async with Background() as background:
        clusters.background = background
        budget = Budget(COPIES * LARGE_BYTES * 3 // 2)
        server = SimpleNamespace(gateway=Gateway(Options(), clusters, None, None, budget), links=set())
        yield server
        for link in list(server.links):
            link.connection_lost(None)
        assert (budget.size_bytes, budget.is_crowded) == (0, False)


async def test_in_a_full_budget_large_requests_wait_in_their_sockets_and_small_ones_pass(server):
    small, first, second, *others = [await connected(server) for _ in range(20)]
    for client in first, second, *others:
        client.sends(LARGE)
    assert not first.unread
    assert {len(LARGE) - len(each.unread) for each in others} == {ALLOWANCE_BYTES // COPIES}
    small.sends(REQUEST)
    await small.answered.wait()
    for leaving, following in zip((first, second, *others), (second, *others), strict=False):
        assert following.unread
        leaving.link.connection_lost(None)
        following.sends(b"")
        assert not following.unread


async def test_who_waits_for_memory_is_not_late_but_who_holds_it_and_stalls_is(server):
    stalled, waiting = await connected(server), await connected(server)
    stalled.link.pause_writing()
    waiting.sends(LARGE)
    assert (waiting.is_read, server.gateway.budget.is_crowded) == (False, True)
    for client in waiting, stalled:
        client.link.enforce_timeouts(asyncio.get_running_loop().time() + CROWDED_SECONDS + 1, is_crowded=True)
    assert (waiting.is_closed, stalled.is_closed) == (False, True)
    stalled.link.connection_lost(None)
    assert waiting.is_read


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
        client.sends(struct.pack(">ih", size, 18))
        assert client.is_closed is is_too_large, size

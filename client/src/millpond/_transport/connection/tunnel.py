"""Tunnels: sockets whose bytes one broker, the *entry*, carries to the client port of another (rule N3).

The client speaks its ordinary protocol on one end of a socket pair, with its own TLS and credentials. Two
tasks copy between the other end and a `Tunnel` call to the entry. `detours.py` decides when a tunnel is used.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from threading import Thread
from typing import Any, Final, TypeAlias

import grpc.aio
from google.protobuf.descriptor import ServiceDescriptor

from millpond._platform.background import Tasks
from millpond._runner import forks
from millpond._runtime.own_loop import run_to_end
from millpond._transport.connection.channel import WRITE_ERRORS, Link
from millpond.v1 import metadata_pb2
from millpond.wire.errors import MillpondError

METADATA: Final = metadata_pb2.DESCRIPTOR.services_by_name["MetadataService"]
PIECE_BYTES: Final = 64 << 10
"""The most data that a broker takes in one message."""

TunnelledCall: TypeAlias = tuple[ServiceDescriptor, str, Any, float]
"""The arguments of `Link.call`."""


async def call_through(entry: Link, link: Link, call: TunnelledCall) -> Any:
    """Make one call to the member of `link`, in a temporary tunnel on `entry`."""
    far = link.for_other_loop(link.broker_id)
    tasks = Tasks("client")
    async with AsyncExitStack() as opened:
        opened.push_async_callback(tasks.stop)
        opened.push_async_callback(far.close)
        far.go_through(partial(open_tunnel, lambda: entry, link.broker_id, tasks))
        return await far.call(*call)


def call_through_now(entry: Link, link: Link, call: TunnelledCall) -> Any:
    """As `call_through`, for a caller that blocks its event loop. The call runs on a loop in
    another thread.
    """
    answer: Future[Any] = Future()

    async def ask() -> None:
        near = entry.for_other_loop(0)
        try:
            answer.set_result(await call_through(near, link, call))
        except Exception as error:  # raised in the caller's thread
            answer.set_exception(error)
        finally:
            await near.close()

    thread = Thread(target=run_to_end, args=(ask,), name="millpond-call", daemon=True)
    thread.start()
    thread.join()
    return answer.result(0)


async def open_tunnel(
    entry: Callable[[], Link | None], broker: int, tasks: Tasks, on_end: Callable[[], None] = lambda: None
) -> socket.socket:
    """Return a socket that leads to `broker`. The caller limits the wait. Raises OSError.

    `on_end` is called when the tunnel has ended, or has failed to open.
    """
    with ExitStack() as opened:
        opened.callback(on_end)
        try:
            if (link := entry()) is None:
                raise ConnectionRefusedError("connection refused")
            call = link.stream(METADATA, "Tunnel")
            opened.callback(call.cancel)
            await call.write(metadata_pb2.TunnelRequest(broker_id=broker))
            is_open = await call.read() is not grpc.aio.EOF
        except (MillpondError, *WRITE_ERRORS):
            raise ConnectionRefusedError("connection refused") from None
        if not is_open:
            raise ConnectionRefusedError("connection refused")
        near, far = socket.socketpair()
        opened.enter_context(far)
        opened.enter_context(forks.private(far))
        near.settimeout(0)
        far.settimeout(0)
        pumps = {tasks.start(pump(far, call), "tunnel") for pump in (_up, partial(_down, link))}
        kept = opened.pop_all()

    def end(pump: asyncio.Task[None]) -> None:
        pumps.remove(pump)
        for other in pumps:
            other.cancel()
        if not pumps:  # only now does the loop no longer watch the socket
            kept.close()

    for each in pumps:
        each.add_done_callback(end)
    return near


async def _up(far: socket.socket, call: Any) -> None:
    """Copy what the client writes to the entry."""
    with suppress(OSError, *WRITE_ERRORS):
        while data := await asyncio.get_running_loop().sock_recv(far, PIECE_BYTES):
            await call.write(metadata_pb2.TunnelRequest(data=data))


async def _down(link: Link, far: socket.socket, call: Any) -> None:
    """Copy what the entry sends to the client."""
    with suppress(OSError, *WRITE_ERRORS):
        while (response := await call.read()) is not grpc.aio.EOF:
            link.heard_at = asyncio.get_running_loop().time()
            await asyncio.get_running_loop().sock_sendall(far, response.data)

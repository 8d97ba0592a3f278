"""The yardstick of `gateway.py`: the same framework and server, with one route that reads and writes JSON."""

from __future__ import annotations

import asyncio
import socket

import msgspec
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route


class Produce(msgspec.Struct):
    topic: str
    value: str
    key: str


class Produced(msgspec.Struct):
    partition: int
    offset: int


DECODER = msgspec.json.Decoder(Produce)


async def produce(request: Request) -> Response:
    message = DECODER.decode(await request.body())
    return Response(msgspec.json.encode(Produced(0, len(message.value))), media_type="application/json")


async def main() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    app = Starlette(routes=[Route("/produce", produce, methods=["POST"])])
    config = uvicorn.Config(
        app, http="httptools", loop="none", lifespan="off", log_config=None, access_log=False
    )
    print(listener.getsockname()[1], flush=True)
    await uvicorn.Server(config).serve(sockets=[listener])


if __name__ == "__main__":
    asyncio.run(main())

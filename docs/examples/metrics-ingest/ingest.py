"""Takes metrics over HTTP. A measurement that was answered with 201 is on disk, whatever fails after that."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from store import measurement_in

import millpond
from millpond.errors import MillpondError

TOPIC = "metrics"


@contextlib.asynccontextmanager
async def lifespan(_app: Starlette) -> AsyncIterator[dict[str, Any]]:
    """Connect once for all requests."""
    async with millpond.connect() as client:
        await client.admin.create_topic(TOPIC, partitions=4, exist_ok=True)
        async with client.producer(delivery_timeout=5) as producer:
            yield {"producer": producer}


async def ingest(request: Request) -> Response:
    """Store one measurement. All of one device go to the same partition, and stay in order."""
    scheme, _, device = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() != "bearer" or not device:
        return JSONResponse({"error": "say who you are: Authorization: Bearer DEVICE"}, 401)
    body = await request.body()
    try:
        measurement_in(body)
    except ValueError:
        return JSONResponse({"error": 'send {"id": "a new UUID", "name": "cpu", "value": 0.5}'}, 400)
    ack = await request.state.producer.send(TOPIC, body, key=device.encode())
    return JSONResponse({"partition": ack.partition, "offset": ack.offset}, 201)


async def refuse(_request: Request, error: Exception) -> Response:
    """The cluster cannot take it now, because its disk is full, say. The device keeps it, and tries again."""
    if not (isinstance(error, TimeoutError) or getattr(error, "retriable", False)):
        raise error
    return JSONResponse({"error": str(error)}, 503, {"Retry-After": "2"})


app = Starlette(
    routes=[Route("/metrics", ingest, methods=["POST"])],
    exception_handlers={MillpondError: refuse},
    lifespan=lifespan,
)

if __name__ == "__main__":
    import uvicorn

    asyncio.run(uvicorn.Server(uvicorn.Config(app, port=8000, access_log=False)).serve())

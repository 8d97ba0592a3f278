"""The standard health service, which is open to everybody: load balancers and orchestrators query it.

gRPC's own implementation is not used, because it writes to a watcher while it holds a lock that every change
of the status needs: one client that reads nothing would stop all reports, and keep the broker from ending.

`rpc/server.py` registers the service, and sets its status.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, Final

import grpc
from grpc_health.v1 import health_pb2 as pb

SERVICE: Final = "grpc.health.v1.Health"
WATCHERS_MAX: Final = 500
"""The maximum number of open `Watch` calls, since each takes a task. Further ones are refused, and can use
`Check`.
"""

_Context = grpc.aio.ServicerContext[pb.HealthCheckRequest, pb.HealthCheckResponse]


class Health:
    """Serves gRPC health checks. The status is the same for the server and all its services."""

    def __init__(self, services: Iterable[str]) -> None:
        self._services = frozenset(("", *services))
        self._status: Any = pb.HealthCheckResponse.NOT_SERVING
        self._watchers = 0
        # Each event is used once: it is set by the next change and then replaced.
        self._changed = asyncio.Event()

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        codec: dict[str, Any] = {
            "request_deserializer": pb.HealthCheckRequest.FromString,
            "response_serializer": pb.HealthCheckResponse.SerializeToString,
        }
        return {
            "Check": grpc.unary_unary_rpc_method_handler(self._check, **codec),
            "Watch": grpc.unary_stream_rpc_method_handler(self._watch, **codec),
        }

    def set_serving(self, *, serving: bool) -> None:
        """Report SERVING or NOT_SERVING, and notify the watchers."""
        self._status = pb.HealthCheckResponse.SERVING if serving else pb.HealthCheckResponse.NOT_SERVING
        self._changed.set()
        self._changed = asyncio.Event()

    async def _check(self, request: pb.HealthCheckRequest, context: _Context) -> pb.HealthCheckResponse:
        if request.service not in self._services:
            await context.abort(grpc.StatusCode.NOT_FOUND, "there is no such service")
        return pb.HealthCheckResponse(status=self._status)

    async def _watch(self, request: pb.HealthCheckRequest, context: _Context) -> None:
        if self._watchers >= WATCHERS_MAX:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, f"{WATCHERS_MAX} clients watch already")
        self._watchers += 1
        sent_status = None
        try:
            while True:
                changed = self._changed
                is_known = request.service in self._services
                status = self._status if is_known else pb.HealthCheckResponse.SERVICE_UNKNOWN
                if status != sent_status:
                    await context.write(pb.HealthCheckResponse(status=status))
                    sent_status = status
                await changed.wait()
        finally:
            self._watchers -= 1

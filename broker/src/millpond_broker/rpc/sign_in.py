"""The gRPC handler of SignInService, for SCRAM logins. Like health checks, it is open to everybody: the
caller is not yet known. `rpc/server.py` registers the service, and `access/identity.py` conducts the login.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import grpc

from millpond.v1 import sign_in_pb2 as pb
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError, OperationTimeout
from millpond_broker.access.identity import Identity
from millpond_broker.cluster.tunnel_ends import TunnelEnds
from millpond_broker.rpc.calls import Context, bidi, parse

SERVICE: Final = pb.DESCRIPTOR.services_by_name["SignInService"].full_name
SIGN_IN_SECONDS: Final = 10.0
"""How long a client may take for its two messages."""
SIGN_IN_MAX: Final = 1000
"""How many clients may sign in at the same time."""
MESSAGE_BYTES_MAX: Final = 8192


class SignInService:
    """Lets gateways verify SCRAM logins, in which they never see the password."""

    def __init__(self, identity: Identity, tunnel_ends: TunnelEnds) -> None:
        self._tunnel_ends = tunnel_ends
        self._identity = identity
        self._signing_in = 0

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {"Scram": bidi(self._scram)}

    async def _scram(self, context: Context) -> None:
        async def read() -> str:
            data: object = await context.read()
            if not isinstance(data, bytes):
                raise InvalidRequest(reason="the client left before it had signed in")
            return parse(pb.ScramMessage, data, MESSAGE_BYTES_MAX).text

        async def answer(text: str, client_key: bytes) -> None:
            await context.write(pb.ScramMessage(text=text, client_key=client_key).SerializeToString())

        if self._signing_in >= SIGN_IN_MAX:
            raise BrokerNotReady(reason="too many clients are signing in")
        self._signing_in += 1
        try:
            async with asyncio.timeout(SIGN_IN_SECONDS):
                await self._identity.sign_in(self._tunnel_ends.origin_of(context.peer()), read, answer)
        except TimeoutError as error:
            if isinstance(error, MillpondError):
                raise
            raise OperationTimeout(what="signing in", timeout=SIGN_IN_SECONDS) from None
        finally:
            self._signing_in -= 1

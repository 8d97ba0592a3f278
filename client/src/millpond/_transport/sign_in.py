"""Signs in a user whose password this process never sees: a broker checks it with SCRAM.

```python
async with ScramExchange("broker-1:7070", "my-gateway", tls=None) as exchange:
    challenge = await exchange.challenge(first)  # what the client begins with; it answers with `last`
    signature, user = await exchange.finish(name, last)
async with millpond.connect("broker-1:7070", user=user) as client:
    …  # has the rights of that user
```
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, Self

import grpc.aio

from millpond._core.addresses import addresses_of
from millpond._transport.authorization import UserKey
from millpond._transport.channel import WRITE_ERRORS, Link, read_within
from millpond._transport.default_address import default_bootstrap
from millpond._transport.tls import ClientTls
from millpond.v1 import sign_in_pb2 as pb
from millpond.wire.errors import ClusterUnavailable, MillpondError, OperationTimeout

SIGN_IN: Final = pb.DESCRIPTOR.services_by_name["SignInService"]
ANSWER_SECONDS: Final = 5.0
"""How long a broker may take for each of its two messages."""


class ScramExchange:
    """One SCRAM sign-in attempt. Enter it with `async with`; both client messages go to the same broker."""

    def __init__(self, bootstrap: str | None, client_id: str, tls: ClientTls | None) -> None:
        """Without `bootstrap`, the default address is used. Raises InvalidConfig for an invalid address."""
        self._addresses = None if bootstrap is None else addresses_of(bootstrap)
        self._client_id = client_id
        self._tls = tls
        self._link: Link | None = None
        self._call: Any = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """End the attempt."""
        if self._call is not None:
            self._call.cancel()
        if self._link is not None:
            await self._link.close()

    async def challenge(self, first: str) -> str:
        """Forward the client's first message, and return the broker's challenge. Raises InvalidRequest for a
        malformed message, and ClusterUnavailable.
        """
        tried: dict[str, str] = {}
        if self._addresses is None:
            self._addresses = addresses_of(await default_bootstrap(self._client_id, tls=self._tls))
        for address in self._addresses:
            self._link = Link(address, self._client_id, _check_nothing, self._tls)
            self._call = self._link.stream(SIGN_IN, "Scram")
            try:
                return (await self._exchange_message(first)).text
            except (ClusterUnavailable, OperationTimeout) as error:
                tried[address] = str(error)
                self._call.cancel()
                await self._link.close()
        raise ClusterUnavailable(tried=tried)

    async def finish(self, name: str, last: str) -> tuple[str, UserKey]:
        """Forward the client's final message. Return the broker's final message, and the key with which to
        connect as that user. Raises Unauthenticated for a wrong password.
        """
        answer = await self._exchange_message(last)
        return answer.text, UserKey(name, answer.client_key.hex())

    async def _exchange_message(self, text: str) -> pb.ScramMessage:
        assert self._link is not None, "there was a challenge"
        with suppress(*WRITE_ERRORS):  # reading tells why
            await self._call.write(pb.ScramMessage(text=text))
        try:
            answer = await read_within(self._call, ANSWER_SECONDS)
        except TimeoutError:
            raise OperationTimeout(what="signing in", timeout=ANSWER_SECONDS) from None
        except grpc.aio.AioRpcError as error:
            raise await self._link.diagnose_error(error, "signing in with SCRAM") from None
        if answer is grpc.aio.EOF:
            raise await self._error_of_ended_call()
        found: pb.ScramMessage = answer
        return found

    async def _error_of_ended_call(self) -> MillpondError:
        """Why the broker has ended the call instead of answering."""
        assert self._link is not None, "there is a call"
        error = grpc.aio.AioRpcError(
            await self._call.code(),
            await self._call.initial_metadata(),
            await self._call.trailing_metadata(),
            await self._call.details(),
        )
        return await self._link.diagnose_error(error, "signing in with SCRAM")


def _check_nothing() -> None:
    """The `check` function of a sign-in's link. It never raises: there is no client that could be closed."""

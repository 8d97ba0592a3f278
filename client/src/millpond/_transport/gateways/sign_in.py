"""Signs in a user whose password this process never sees: a broker checks it with SCRAM.

```python
async with ScramExchange("broker-1:7070", "my-gateway", tls=None) as exchange:
    challenge = await exchange.challenge(first)  # what the client begins with; it answers with `last`
    signature, user = await exchange.finish(name, last)
async with millpond.connect("broker-1:7070", user=user) as client:
    …  # has the rights of that user
```

`ProviderSignIn` does the same for people who sign in at an identity provider. Gateways get both classes from
`gateways.py`.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import Any, Final, NamedTuple, Self

import grpc.aio

from millpond._core.addresses import addresses_of
from millpond._streams.race import race
from millpond._transport.connection.authorization import UserKey
from millpond._transport.connection.channel import WRITE_ERRORS, Link
from millpond._transport.connection.default_address import default_bootstrap
from millpond._transport.connection.tls import ClientTls
from millpond.v1 import sign_in_pb2 as pb
from millpond.wire.errors import (
    BrokerNotReady,
    ClusterUnavailable,
    MillpondError,
    OperationTimeout,
    UnsupportedFormat,
)

SIGN_IN: Final = pb.DESCRIPTOR.services_by_name["SignInService"]
ANSWER_SECONDS: Final = 5.0
"""How long a broker may take for each of its two messages."""
REDEEM_SECONDS: Final = 20.0
"""How long it may take to redeem a code, for which it asks the provider."""


class ScramExchange:
    """One SCRAM sign-in attempt. Enter it with `async with`; both client messages go to the same broker."""

    def __init__(self, bootstrap: str | None, client_id: str, tls: ClientTls | None) -> None:
        """Without `bootstrap`, the default address is used. Raises InvalidConfig for an invalid address."""
        self._addresses = None if bootstrap is None else addresses_of(bootstrap)
        self._client_id = client_id
        self._tls = tls
        self._calls: dict[Link, Any] = {}
        """The stream to each broker that was asked for a challenge."""
        self._link: Link | None = None
        """Leads to the broker whose challenge came first."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """End the attempt."""
        for link, call in list(self._calls.items()):
            call.cancel()
            await link.close()

    async def challenge(self, first: str) -> str:
        """Forward the client's first message, and return the broker's challenge. Raises InvalidRequest for a
        malformed message, and ClusterUnavailable.
        """
        failed: dict[Link, MillpondError] = {}
        if self._addresses is None:
            self._addresses = addresses_of(await default_bootstrap(self._client_id, tls=self._tls))

        async def attempt(address: str) -> tuple[Link, str] | None:
            link = Link(address, self._client_id, _check_nothing, self._tls)
            self._calls[link] = link.stream(SIGN_IN, "Scram")
            try:
                return link, (await self._exchange_message(link, first)).text
            except (BrokerNotReady, ClusterUnavailable, OperationTimeout) as error:
                failed[link] = error
                return None

        if (won := await race(self._addresses, attempt)) is None:
            reasons = await asyncio.gather(*(link.diagnose() for link in failed))
            pairs = zip(failed, reasons, strict=True)
            raise ClusterUnavailable(tried={link.address: why or str(failed[link]) for link, why in pairs})
        self._link, challenge = won
        return challenge

    async def finish(self, name: str, last: str) -> tuple[str, UserKey]:
        """Forward the client's final message. Return the broker's final message, and the key with which to
        connect as that user. Raises Unauthenticated for a wrong password.
        """
        assert self._link is not None, "there was a challenge"
        answer = await self._exchange_message(self._link, last)
        return answer.text, UserKey(name, answer.client_key.hex())

    async def _exchange_message(self, link: Link, text: str) -> pb.ScramMessage:
        call = self._calls[link]
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                with suppress(*WRITE_ERRORS):  # reading tells why
                    await call.write(pb.ScramMessage(text=text))
                answer = await call.read()
        except TimeoutError:
            raise OperationTimeout(what="signing in", timeout=ANSWER_SECONDS) from None
        except grpc.aio.AioRpcError as error:
            raise link.error_of(error, "signing in with SCRAM") from None
        if answer is grpc.aio.EOF:  # the broker has ended the call instead of answering
            ended = grpc.aio.AioRpcError(
                await call.code(),
                await call.initial_metadata(),
                await call.trailing_metadata(),
                await call.details(),
            )
            raise link.error_of(ended, "signing in with SCRAM")
        found: pb.ScramMessage = answer
        return found


class Provider(NamedTuple):
    """An issuer, as far as anybody may know it. `url` is the claim `iss` of its tokens."""

    name: str
    url: str
    client_id: str
    authorization_endpoint: str
    """Empty if browsers cannot sign in there."""
    scopes: tuple[str, ...]


class ProviderSignIn:
    """The calls about identity providers that need no credential. Each connects anew, and raises
    ClusterUnavailable if no broker answers.
    """

    def __init__(self, bootstrap: str | None, client_id: str, tls: ClientTls | None) -> None:
        self._bootstrap = bootstrap
        self._client_id = client_id
        self._tls = tls

    async def list_providers(self) -> list[Provider]:
        """List the cluster's issuers."""
        async with AsyncExitStack() as links:
            _, listed = await self._find_broker(links)
        return [
            Provider(each.name, each.url, each.client_id, each.authorization_endpoint, tuple(each.scopes))
            for each in listed.providers
        ]

    async def redeem_code(
        self, issuer: str, *, code: str, verifier: str, redirect_uri: str, nonce: str, client_secret: str = ""
    ) -> str:
        """Exchange an authorization code for a token of some hours. Raises Unauthenticated."""
        request = pb.RedeemCodeRequest(
            issuer=issuer,
            code=code,
            verifier=verifier,
            redirect_uri=redirect_uri,
            nonce=nonce,
            client_secret=client_secret,
        )
        return str((await self._call_once("RedeemCode", request)).token)

    async def sign_out(self, token: str) -> None:
        """Revoke a token from `redeem_code`. Any other token stays valid."""
        await self._call_once("SignOut", pb.SessionToken(token=token))

    async def _call_once(self, method: str, request: Any) -> Any:
        """Call only one broker, since a provider takes each code once."""
        async with AsyncExitStack() as links:
            link, _ = await self._find_broker(links)
            return await link.call(SIGN_IN, method, request, REDEEM_SECONDS)

    async def _find_broker(self, links: AsyncExitStack) -> tuple[Link, pb.ListProvidersResponse]:
        bootstrap = self._bootstrap or await default_bootstrap(self._client_id, tls=self._tls)
        tried: dict[str, str] = {}

        async def attempt(address: str) -> tuple[Link, pb.ListProvidersResponse] | None:
            link = Link(address, self._client_id, _check_nothing, self._tls)
            links.push_async_callback(link.close)
            try:
                return link, await link.call(
                    SIGN_IN, "ListProviders", pb.ListProvidersRequest(), ANSWER_SECONDS
                )
            except (BrokerNotReady, ClusterUnavailable, OperationTimeout, UnsupportedFormat) as error:
                tried[address] = str(error)
                return None

        if (found := await race(addresses_of(bootstrap), attempt)) is None:
            raise ClusterUnavailable(tried=tried)
        return found


def _check_nothing() -> None:
    """The `check` function of a sign-in's link. It never raises: there is no client that could be closed."""

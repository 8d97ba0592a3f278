"""Routes with which a browser signs in at an identity provider, by the code flow with PKCE.

They need no rights. The browser keeps the state of its attempt, so any gateway can finish it. A broker
redeems the code, so neither gateway nor browser ever has the provider's JWT.
"""

from __future__ import annotations

import os
from typing import Annotated, Final

import msgspec

from millpond.gateways import ProviderSignIn, provider_sign_in
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation

CLIENT_SECRET_PREFIX: Final = "MILLPOND_CLIENT_SECRET_"  # noqa: S105 - not a secret
"""With an issuer's name, this is the environment variable for a provider that insists on a client secret."""
RELAYS_MAX: Final = 32
"""How many of these requests a process relays at once. Anybody may make them, and each has a connection."""

Text = Annotated[str, msgspec.Meta(min_length=1, max_length=8192)]


class Provider(msgspec.Struct, kw_only=True):
    """An issuer, with what a browser needs to ask it for a code."""

    name: str
    url: str
    client_id: str
    authorization_endpoint: str
    scopes: list[str]


class Providers(msgspec.Struct, kw_only=True):
    """The issuers at which people can sign in."""

    providers: list[Provider]


class AuthorizationCode(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The code of the issuer with this name, and the values with which it was asked for."""

    issuer: Text
    code: Text
    verifier: Text
    redirect_uri: Text
    nonce: Text


class SignInToken(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The token that a person gets by signing in."""

    token: Text


class Relay:
    """An application's way to the brokers for callers who have no credential yet."""

    def __init__(self, bootstrap: str | None) -> None:
        self._bootstrap = bootstrap
        self._requests = 0

    def __enter__(self) -> ProviderSignIn:
        if self._requests >= RELAYS_MAX:
            raise Refusal(503, "TOO_BUSY", "too many people are signing in at the same time")
        brokers = provider_sign_in(self._bootstrap)
        self._requests += 1
        return brokers

    def __exit__(self, *_: object) -> None:
        self._requests -= 1


def _relay_of(call: HttpCall) -> Relay:
    relay: Relay = call.request.app.state.sign_in
    return relay


async def list_providers(_gateway: Gateway, call: HttpCall) -> Providers:
    """List the issuers at which people can sign in. It needs no credential."""
    with _relay_of(call) as relay:
        found = await relay.list_providers()
    providers = [
        Provider(
            name=each.name,
            url=each.url,
            client_id=each.client_id,
            authorization_endpoint=each.authorization_endpoint,
            scopes=list(each.scopes),
        )
        for each in found
        if each.authorization_endpoint
    ]
    return Providers(providers=providers)


async def sign_in(_gateway: Gateway, call: HttpCall) -> SignInToken:
    """Exchange an issuer's authorization code for a token of some hours. It needs no credential."""
    given: AuthorizationCode = call.body
    variable = CLIENT_SECRET_PREFIX + given.issuer.upper().replace("-", "_")
    with _relay_of(call) as relay:
        token = await relay.redeem_code(
            given.issuer,
            code=given.code,
            verifier=given.verifier,
            redirect_uri=given.redirect_uri,
            nonce=given.nonce,
            client_secret=os.environ.get(variable, "").strip(),
        )
    return SignInToken(token=token)


async def sign_out(_gateway: Gateway, call: HttpCall) -> None:
    """Revoke a token that signing in has given."""
    given: SignInToken = call.body
    with _relay_of(call) as relay:
        await relay.sign_out(given.token)


OPERATIONS = (
    Operation(method="GET", path="/v1/sign-in", run=list_providers, answer=Providers),
    Operation(method="POST", path="/v1/sign-in", run=sign_in, body=AuthorizationCode, answer=SignInToken),
    Operation(method="POST", path="/v1/sign-in/revoke", run=sign_out, body=SignInToken, status=204),
)

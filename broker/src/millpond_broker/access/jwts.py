"""Accepts the JWTs of the cluster's issuers (rule A1). `access.identity` asks for each call that has one.

A token's signature is checked once. After that, the token costs one lookup.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from millpond.wire.credentials import JWT_BYTES_MAX, unverified_claims
from millpond.wire.errors import BrokerNotReady, MillpondError, Unauthenticated
from millpond_broker.access import signatures
from millpond_broker.core.access.credentials import Issuer
from millpond_broker.core.access.issuers import issuer_for_audience, principal_of
from millpond_broker.core.access.principal import Principal
from millpond_broker.core.metadata.commands import Command, RequestKeys
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.system import Clock

CACHED_BYTES_MAX: Final = 16 << 20
"""The total length of the tokens that are remembered. The least recently used gives way."""
FETCH_SECONDS: Final = 2.0
"""How long a call with an unknown key waits for the controller's fetch."""
POLL_SECONDS: Final = 0.05
WAITING_MAX: Final = 64
"""How many calls may wait for that at once."""
UNVERIFIED_MAX: Final = 1000
"""For how many tokens with an unknown key the first arrival is remembered."""


class HasMetadata(Protocol):
    """The part of a broker that authentication needs."""

    def metadata(self) -> MetadataImage:
        """Return the current metadata. Raises BrokerNotReady."""

    async def change(self, command: Command) -> int:
        """Change the metadata."""


class Jwt(NamedTuple):
    """A verified JWT."""

    principal: Principal
    expires_ms: int
    trust: str
    """A digest of the key and the issuer's settings. The token counts as long as the issuer has both."""

    def to_ticket(self) -> str:
        """Return all that another broker needs to say whether the token still counts."""
        return json.dumps([self.principal.name, self.expires_ms, self.trust, *sorted(self.principal.groups)])

    @classmethod
    def from_ticket(cls, text: str) -> Jwt | None:
        """Read the result of `to_ticket`. Return None for any other text."""
        with suppress(ValueError, RecursionError):
            match json.loads(text):
                case [str(name), int(expires_ms), str(trust), *groups]:
                    principal = Principal(name, "token", is_local=False, groups=frozenset(map(str, groups)))
                    return cls(principal, expires_ms, trust)
        return None


class Verified(NamedTuple):
    """The claims of a JWT whose signature and times are right. The other fields are those of `Jwt`."""

    claims: dict[str, object]
    expires_ms: int
    trust: str


class Jwts:
    """Verifies JWTs with the keys in the metadata, and remembers the results."""

    def __init__(self, broker: HasMetadata, clock: Clock) -> None:
        self._broker = broker
        self._clock = clock
        self._cached: OrderedDict[str, Jwt] = OrderedDict()
        self._cached_bytes = 0
        self._issuers: Mapping[str, Issuer] = {}
        self._trusted: set[str] = set()
        """The `trust` of each key of `_issuers`."""
        self._first_seen_ms: OrderedDict[int, int] = OrderedDict()
        """By the hash of a token with an unknown key."""
        self._waiting = 0
        self.signatures_checked = 0

    def is_valid(self, token: Jwt) -> bool:
        """Whether a token that was verified earlier still counts."""
        issuers = self._broker.metadata().access.issuers
        if issuers is not self._issuers:
            self._issuers = issuers
            self._trusted = {_trust(issuer, key) for issuer in issuers.values() for key in _keys(issuer)}
        return token.trust in self._trusted and self._clock.now_ms() < token.expires_ms

    async def verify(self, text: str) -> Jwt | None:
        """Verify a bearer token. Return None if it is not from one of the issuers.

        Raises Unauthenticated, and BrokerNotReady if its key may still be fetched.
        """
        if (token := self._cached.get(text)) and self.is_valid(token):
            self._cached.move_to_end(text)
            return token
        issuer = self._issuer_of(unverified_claims(text))
        if issuer is None:
            return None
        claims, expires_ms, trust = await self.verify_for(issuer, text)
        token = Jwt(principal_of(issuer.settings, claims), expires_ms, trust)
        if text not in self._cached:
            self._cached_bytes += len(text)
        self._cached[text] = token
        while self._cached_bytes > CACHED_BYTES_MAX:
            self._cached_bytes -= len(self._cached.popitem(last=False)[0])
        return token

    def _issuer_of(self, claims: dict[str, object]) -> Issuer | None:
        """Return the issuer that claims name. One provider can be several issuers, one for each audience."""
        if not claims.get("iss"):
            return None
        issuers = self._broker.metadata().access.issuers.values()
        named = [issuer for issuer in issuers if issuer.url == claims["iss"]]
        if not named and "kubernetes.io" in claims:
            named = [issuer for issuer in issuers if not issuer.url]  # until its first fetch
        return issuer_for_audience(named, claims) if named else None

    async def verify_for(self, issuer: Issuer, text: str) -> Verified:
        """Verify a token that must be from this issuer. Raises as `verify` does."""
        if len(text) > JWT_BYTES_MAX:
            raise Unauthenticated(reason=f"the token has more than {JWT_BYTES_MAX} bytes")
        arrived_ms = self._clock.now_ms()
        claims = unverified_claims(text)
        expires_ms = signatures.expiry_ms(claims, arrived_ms)
        if token := self._check_signature(issuer, text, expires_ms):
            return token
        issuer = await self._with_new_keys(issuer)
        if token := self._check_signature(issuer, text, expires_ms):
            return token
        # Clients give up when they are refused. So that takes a fetch which would have shown the key.
        seen_ms = self._first_seen_ms.setdefault(hash(text), arrived_ms)
        if len(self._first_seen_ms) > UNVERIFIED_MAX:
            self._first_seen_ms.popitem(last=False)
        is_withdrawn = text in self._cached
        name = issuer.settings.name
        if issuer.provider and (is_withdrawn or issuer.provider.fetched_ms >= seen_ms):
            raise Unauthenticated(reason=f"the token is not signed by any key of issuer {name!r}")
        raise BrokerNotReady(reason=f"the token's key was not yet fetched from issuer {name!r}")

    def _check_signature(self, issuer: Issuer, text: str, expires_ms: int) -> Verified | None:
        self.signatures_checked += 1
        verified = signatures.verify(text, _keys(issuer), issuer.url)
        if verified is None:
            return None
        claims, key = verified
        issuer_for_audience([issuer], claims)
        return Verified(claims, expires_ms, _trust(issuer, key))

    async def _with_new_keys(self, issuer: Issuer) -> Issuer:
        """Ask the controller for a fetch if that is allowed, and return the issuer after a brief wait."""
        name = issuer.settings.name

        def current() -> Issuer:
            found = self._broker.metadata().access.issuers.get(name)
            if found is None or found.settings != issuer.settings:
                raise BrokerNotReady(reason=f"issuer {name!r} has just changed")
            return found

        if self._waiting >= WAITING_MAX:
            return issuer
        self._waiting += 1
        try:
            with suppress(TimeoutError, MillpondError):  # the keys are then judged as they are
                async with asyncio.timeout(FETCH_SECONDS):
                    if issuer.takes_request(self._clock.now_ms()):
                        await self._broker.change(RequestKeys(name, self._clock.now_ms()))
                    while current().is_requested:  # noqa: ASYNC110 - rare and short
                        await asyncio.sleep(POLL_SECONDS)
        finally:
            self._waiting -= 1
        return current()


def _keys(issuer: Issuer) -> tuple[str, ...]:
    return () if issuer.provider is None else issuer.provider.keys


def _trust(issuer: Issuer, key: str) -> str:
    settings = issuer.settings
    parts = [settings.name, issuer.url, settings.audience, settings.name_claim, settings.groups_claim, key]
    if settings.match_client_id:  # otherwise the digest is that of older brokers, which share tickets
        parts.append("client_id")
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:32]

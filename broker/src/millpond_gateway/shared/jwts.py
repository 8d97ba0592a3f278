"""Asks the brokers whose JWT a client has shown, and turns it into a credential for the pool.

JWTs last for minutes, and each process has its own. So all JWTs of one principal with the same groups share a
credential, and thereby a connection to the cluster: a renewal keeps the client's consumer groups and readers.
That connection outlives each single JWT, so the protocols end a client's access at `Accepted.ends_at`.

A gateway never checks a signature. Each port has one `Jwts`.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import time
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import millpond
from millpond.errors import BrokerNotReady, InvalidConfig, Unauthenticated
from millpond.gateways import SharedToken, issuer_of, provider_sign_in
from millpond_gateway.shared.credential import Credential
from millpond_gateway.shared.pool import REFUSED_SECONDS, UNPROVEN_MAX

ANSWER_SECONDS: Final = 5.0
"""How long a question to the brokers may take, including the wait for its turn."""
ISSUERS_SECONDS: Final = 1.0
"""How long the list of the cluster's issuers is remembered."""
ACCEPTED_SECONDS: Final = 60.0
"""How long it is remembered that a JWT was accepted."""
ANSWERS_MAX: Final = 10_000
"""For how many JWTs the brokers' answer is remembered."""


class Accepted(NamedTuple):
    """A valid JWT: the token of its principal's connection, and its own expiry by `time.monotonic`."""

    shared: SharedToken
    ends_at: float

    @property
    def credential(self) -> Credential:
        """The credential for the pool."""
        return Credential(shared=self.shared)

    @property
    def left_s(self) -> float:
        """The seconds until the JWT expires."""
        return self.ends_at - time.monotonic()


class Jwts:
    """What the brokers have said about the JWTs of one port's clients."""

    def __init__(self, bootstrap: str | None) -> None:
        self._bootstrap = bootstrap
        self._issuers: set[str] = set()
        self._listed_at = -math.inf
        self._listing = asyncio.Lock()
        self._turns = asyncio.Semaphore(UNPROVEN_MAX)
        self._asking: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        """By a JWT's hash, so that concurrent requests with it cause one question."""
        self._answers: dict[bytes, tuple[Accepted | str, float]] = {}
        """By a JWT's hash: the answer or the reason for a refusal, and until when it holds. Oldest first."""
        self._shared: WeakValueDictionary[tuple[str, frozenset[str]], SharedToken] = WeakValueDictionary()

    async def is_for_cluster(self, secret: str) -> bool:
        """Whether this is a JWT that names one of the cluster's issuers. Raises MillpondError."""
        if not (issuer := issuer_of(secret)):
            return False
        try:
            async with asyncio.timeout(ANSWER_SECONDS), self._listing:
                if time.monotonic() - self._listed_at >= ISSUERS_SECONDS:
                    providers = await provider_sign_in(self._bootstrap).list_providers()
                    self._issuers = {each.url for each in providers}
                    self._listed_at = time.monotonic()
        except TimeoutError:
            raise BrokerNotReady(reason="the cluster has not named its issuers in time") from None
        return issuer in self._issuers

    async def accept(self, secret: str) -> Accepted | None:
        """Check a token or password. Returns None unless it is a JWT of one of the cluster's issuers.

        Raises Unauthenticated, and another MillpondError if the brokers cannot tell now.
        """
        key = hashlib.sha256(secret.encode()).digest()
        answer = self._remembered(key)
        if answer is None:
            if not await self.is_for_cluster(secret):
                return None
            try:
                async with asyncio.timeout(ANSWER_SECONDS), self._asking.setdefault(key, asyncio.Lock()):
                    answer = self._remembered(key) or self._remember(key, await self._ask(secret))
            except TimeoutError:
                raise BrokerNotReady(reason="the cluster has not checked the token in time") from None
        if isinstance(answer, str):
            raise Unauthenticated(reason=answer)
        return answer

    def _remembered(self, key: bytes) -> Accepted | str | None:
        answer, until = self._answers.get(key, (None, -math.inf))
        has_ended = isinstance(answer, Accepted) and (answer.left_s <= 0 or answer.shared.refusal is not None)
        return None if has_ended or time.monotonic() >= until else answer

    def _remember(self, key: bytes, answer: Accepted | str) -> Accepted | str:
        now = time.monotonic()
        self._answers.pop(key, None)
        self._answers[key] = answer, now + (REFUSED_SECONDS if isinstance(answer, str) else ACCEPTED_SECONDS)
        while self._answers[oldest := next(iter(self._answers))][1] < now or len(self._answers) > ANSWERS_MAX:
            del self._answers[oldest]
        return answer

    async def _ask(self, token: str) -> Accepted | str:
        """Show a JWT to a broker, on a connection that ends at once. A text is the reason for a refusal."""
        try:
            async with (
                self._turns,
                millpond.connect(self._bootstrap, client_id="millpond-gateway", token=token) as client,
            ):
                asked_at = time.monotonic()
                identity = await client.admin.identify()
        except (Unauthenticated, InvalidConfig) as error:
            return error.reason
        if identity.kind != "token" or identity.expires_in is None:  # the broker has ignored it
            return "the token's issuer is unknown"
        ends_at = asked_at + identity.expires_in
        who = identity.name, frozenset(identity.groups)
        shared = self._shared.get(who)
        if shared is None or shared.refusal is not None:
            shared = self._shared[who] = SharedToken(identity.name, token, ends_at)
        shared.renew(token, ends_at)
        return Accepted(shared, ends_at)

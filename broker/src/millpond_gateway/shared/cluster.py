"""A gateway's connection to the cluster: one client and one producer, opened in the background.

A `shared.pool.Pool` keeps one connection for each credential. The handlers of all protocols get their client
and producer from it.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final

import millpond
from millpond.errors import ClientClosed, ClusterUnavailable, MillpondError, Unauthenticated
from millpond.gateways import NoToken, ScramExchange, SharedToken, scram, time_out_without_progress, view_of
from millpond_gateway.shared.budget import Share
from millpond_gateway.shared.credential import ANONYMOUS, OWN, Credential, has_certificate
from millpond_gateway.shared.pool import Admit, pool_full_error

CONNECT_SECONDS: Final = 5.0
"""How long one attempt to connect may take."""
OPEN_SECONDS: Final = 2.0
"""How long a request waits for the first connection."""
RETRY_SECONDS: Final = 0.5
"""The pause after a failed attempt to connect."""
POLL_SECONDS: Final = 0.25
"""How often a connection whose identity can change looks for new metadata. That needs no call to a broker."""


class Cluster:
    """A connection with the rights of one credential. It retries until the cluster answers, so a gateway can
    start before the cluster does.
    """

    is_busy: Final = False
    """Always False, so the pool may evict it when unused: a bare connection keeps no state for clients."""

    def __init__(self, bootstrap: str | None, delivery_s: float, credential: Credential) -> None:
        """Raises InvalidConfig for a malformed credential."""
        millpond.connect(bootstrap, token=credential.token, user=credential.user)  # only checks the arguments
        self.bootstrap: Final = bootstrap
        self._credential = credential
        self.share: Final = None if credential in (ANONYMOUS, OWN) else Share()
        """The credential's part of the gateway's memory. None if it stands for many unrelated clients."""
        self._checks_identity = credential.shared is not None or (has_certificate() and not credential.is_own)
        """Whether brokers may take the connection for somebody else. They ignore a JWT of an unknown issuer
        and the name of an unknown user, and then identify the connection by the gateway's certificate.
        """
        self._delivery_s = delivery_s
        self._client: millpond.Client | None = None
        self._producer: millpond.Producer[bytes, bytes] | None = None
        self._error: MillpondError = ClusterUnavailable(tried={bootstrap or "": "not yet connected"})
        """The reason why there is no client. Calls that need the client raise this error."""
        self.is_refused = False
        """Whether the cluster or the pool has refused the credential. That is final."""
        self._decided = asyncio.Event()
        """Set when the connection is open, refused or closed."""
        self._ended = asyncio.Event()
        """Set by `stop` or a refusal, to make `run` return."""
        self.stopping: Final = asyncio.Event()
        """Set before the connection closes, to end long polls and streams."""

    async def run(self, admit: Admit, before_close: Callable[[], Awaitable[None]] | None = None) -> None:
        """Stay connected until `stop`, or until the credential is refused."""
        try:
            async with self.running(admit):
                await self._ended.wait()
                if before_close is not None:
                    await before_close()
        except* Unauthenticated:
            self.stop()

    def stop(self) -> None:
        """Make `run` close the connection and return."""
        self.stopping.set()
        self._ended.set()

    @asynccontextmanager
    async def running(self, admit: Admit) -> AsyncIterator[None]:
        """Connect in the background, and close the connection on exit. When an open connection loses its
        identity, the block is cancelled, and Unauthenticated is raised in a group.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                connecting = tasks.create_task(self._connect(admit), name="gateway-connect")
                yield
                connecting.cancel()
        finally:
            self.stopping.set()
            self._decided.set()
            if self._client is not None:
                with suppress(MillpondError):  # every sender has already been told the outcome
                    await self._client.close()

    async def _connect(self, admit: Admit) -> None:
        while self._client is None and not self.is_refused:
            try:
                await self._connect_once(admit)
            except Unauthenticated as error:
                self._mark_refused(error)
            except MillpondError as error:
                self._error = error
                await asyncio.sleep(RETRY_SECONDS)
        if self._client is not None and self._checks_identity:
            self._error = await _wait_for_refusal(self._client, self._credential.shared)
            self.is_refused = True
            raise self._error

    async def _connect_once(self, admit: Admit) -> None:
        shared = self._credential.shared
        # Only gateways may pass a NoToken or a SharedToken.
        token: Any = NoToken() if self._credential == ANONYMOUS else shared or self._credential.token
        client = millpond.connect(
            self.bootstrap,
            client_id="millpond-gateway",
            timeout=CONNECT_SECONDS,
            token=token,
            user=self._credential.user,
        )
        async with AsyncExitStack() as unless_admitted:
            unless_admitted.push_async_callback(client.close)
            await client
            if self._checks_identity:
                await _check_principal(client, shared)
            producer = await client.producer(delivery_timeout=self._delivery_s)
            time_out_without_progress(producer)
            if admit():
                unless_admitted.pop_all()
                self._client = client
                self._producer = producer
                self._decided.set()
                return
        self._mark_refused(pool_full_error())

    def _mark_refused(self, error: MillpondError) -> None:
        self._error = error
        self.is_refused = True
        self._decided.set()
        self._ended.set()

    def start_scram(self) -> ScramExchange:
        """Start a SCRAM exchange between a client and a broker. It works without an open connection."""
        return scram(self.bootstrap)

    async def client(self) -> millpond.Client:
        """Return the client. If the connection is not open yet, wait up to OPEN_SECONDS, and then raise the
        MillpondError that has kept it from opening.
        """
        if self._client is None or self.is_refused:
            await self._wait_until_open()
        assert self._client is not None, "the connection is open"
        return self._client

    async def producer(self) -> millpond.Producer[bytes, bytes]:
        """Return the producer that all requests share. Waits and raises as `client` does."""
        if self._producer is None or self.is_refused:
            await self._wait_until_open()
        assert self._producer is not None, "the connection is open"
        return self._producer

    async def _wait_until_open(self) -> None:
        if not self.stopping.is_set():
            try:
                async with asyncio.timeout(OPEN_SECONDS):
                    await self._decided.wait()
            except TimeoutError:
                raise self._error from None
        if self.is_refused:
            raise copy.copy(self._error)
        if self._client is None:
            raise ClientClosed(what="gateway")


async def _check_principal(client: millpond.Client, shared: SharedToken | None) -> None:
    """Raise Unauthenticated if brokers ignore the JWT, as they do once its issuer is removed, or if they
    identify the connection by the gateway's certificate.
    """
    identity = await client.admin.identify()
    if shared is not None and (identity.kind, identity.name) != ("token", shared.principal):
        shared.refusal = Unauthenticated(reason="the token's issuer was removed or changed")
        raise copy.copy(shared.refusal)
    if identity.kind == "certificate":
        raise Unauthenticated(reason="this gateway requires a valid token or password")


async def _wait_for_refusal(client: millpond.Client, shared: SharedToken | None) -> Unauthenticated:
    """Return why a connection has lost its identity. Brokers are asked only when the metadata has changed."""
    checked_version = -1
    while shared is None or shared.refusal is None:
        await asyncio.sleep(POLL_SECONDS)
        if (version := view_of(client).version) != checked_version:
            try:
                await _check_principal(client, shared)
            except Unauthenticated as error:
                if shared is None:  # for JWTs, a final error sets `refusal`
                    return error
            except MillpondError:
                continue
            else:
                checked_version = version
    return copy.copy(shared.refusal)

"""A gateway's connection to the cluster: one client and one producer, opened in the background.

A `shared.pool.Pool` keeps one connection for each credential. The handlers of all protocols get their client
and producer from it.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

import millpond
from millpond.errors import ClientClosed, ClusterUnavailable, MillpondError, Unauthenticated
from millpond.gateways import ScramExchange, scram
from millpond_gateway.shared.credential import Credential
from millpond_gateway.shared.pool import Admit, pool_full_error

CONNECT_SECONDS: Final = 5.0
"""How long one attempt to connect may take."""
OPEN_SECONDS: Final = 2.0
"""How long a request waits for the first connection."""
RETRY_SECONDS: Final = 0.5
"""The pause after a failed attempt to connect."""


class Cluster:
    """A connection with the rights of one credential. It retries until the cluster answers, so a gateway can
    start before the cluster does.
    """

    is_busy: Final = False
    """Always False, so the pool may evict it when unused: a bare connection keeps no state for clients."""

    def __init__(self, bootstrap: str | None, delivery_s: float, credential: Credential) -> None:
        """Raises InvalidConfig for a malformed credential."""
        millpond.connect(bootstrap, token=credential.token, user=credential.user)  # only checks the arguments
        self._bootstrap = bootstrap
        self._credential = credential
        self._delivery_s = delivery_s
        self._client: millpond.Client | None = None
        self._producer: millpond.Producer[bytes, bytes] | None = None
        self._error: MillpondError = ClusterUnavailable(tried={bootstrap or "": "not yet connected"})
        """The reason why there is no client. Calls that need the client raise this error."""
        self.is_refused = False
        """Whether the cluster or the pool has refused the credential. A refused connection never opens."""
        self._decided = asyncio.Event()
        """Set when the connection is open, refused or closed."""
        self._ended = asyncio.Event()
        """Set by `stop` or a refusal, to make `run` return."""
        self.stopping: Final = asyncio.Event()
        """Set before the connection closes, to end long polls and streams."""

    async def run(self, admit: Admit, before_close: Callable[[], Awaitable[None]] | None = None) -> None:
        """Stay connected until `stop`, or until the credential is refused."""
        async with self.running(admit):
            await self._ended.wait()
            if before_close is not None:
                await before_close()

    def stop(self) -> None:
        """Make `run` close the connection and return."""
        self.stopping.set()
        self._ended.set()

    @asynccontextmanager
    async def running(self, admit: Admit) -> AsyncIterator[None]:
        """Connect in the background, and close the connection on exit."""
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

    async def _connect_once(self, admit: Admit) -> None:
        client = millpond.connect(
            self._bootstrap,
            client_id="millpond-gateway",
            timeout=CONNECT_SECONDS,
            token=self._credential.token,
            user=self._credential.user,
        )
        async with AsyncExitStack() as unless_admitted:
            unless_admitted.push_async_callback(client.close)
            await client
            producer = await client.producer(delivery_timeout=self._delivery_s)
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
        return scram(self._bootstrap)

    async def client(self) -> millpond.Client:
        """Return the client. If the connection is not open yet, wait up to OPEN_SECONDS, and then raise the
        MillpondError that has kept it from opening.
        """
        if self._client is None:
            await self._wait_until_open()
        assert self._client is not None, "the connection is open"
        return self._client

    async def producer(self) -> millpond.Producer[bytes, bytes]:
        """Return the producer that all requests share. Waits and raises as `client` does."""
        if self._producer is None:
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
        if self._client is None:
            if not self.is_refused:
                raise ClientClosed(what="gateway")
            raise copy.copy(self._error)

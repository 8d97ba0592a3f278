"""Chooses the session pool for each MQTT client, runs those pools, and restarts the ones that fail.

A client with a credential joins the gateway's own pool if that pool can check its rights. Otherwise the
client gets a pool that connects to the cluster with the client's credential. Each CONNECT goes through
`admit`.
"""

from __future__ import annotations

import asyncio
import copy
import logging
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from millpond.errors import BrokerNotReady, ClientClosed, Forbidden, MillpondError, Unauthenticated
from millpond.gateways import Login
from millpond_gateway.mqtt.errors import is_transient
from millpond_gateway.mqtt.packets import Connect
from millpond_gateway.mqtt.queue_port import Queues
from millpond_gateway.mqtt.rights import UNRESTRICTED, may, may_connect
from millpond_gateway.mqtt.session_pool import SessionPool
from millpond_gateway.mqtt.sessions.table import SESSIONS, now_ms
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import ANONYMOUS, OWN, Credential, credential_of, own_credential
from millpond_gateway.shared.jwts import Jwts
from millpond_gateway.shared.pool import PROVEN_MAX, Admit, Pool

WARM_UP_SECONDS: Final = 5.0
"""How long a starting gateway waits for its own pool."""
OPEN_SECONDS: Final = 8.0
"""How long a client waits for its pool."""
RESTART_SECONDS: Final = 1.0
"""The pause before a session pool that has failed connects again."""
PACKET_BYTES_MAX: Final = (1 << 20) + (64 << 10)

_log: Final = logging.getLogger("millpond")


@dataclass(frozen=True, kw_only=True)
class Options:
    """The settings of an MQTT gateway."""

    keep_alive_s_max: int = 60
    """The longest keep-alive granted to clients of version 5, so that broken connections are noticed soon."""
    packet_bytes_max: int = PACKET_BYTES_MAX
    """The largest packet that is accepted: a job of 1 MiB with its properties."""
    refused_filters: Collection[str] = ()
    """Filters that nobody may subscribe to."""
    creates_queues: bool = True
    """Whether `$queue/…` creates a queue when it is first used."""
    allows_anonymous: bool | None = None
    """For clients without a credential. True: they get the gateway's own permissions. False: they are
    rejected. None: they are anonymous to the brokers, so only an unsecured cluster serves them.
    """
    drops_rejected: bool = False
    """Whether a rejected message of a client before version 5 is acknowledged and dropped."""
    credentials_max: int = PROVEN_MAX
    """How many credentials may have connections of their own to the cluster."""
    is_on_demand: bool = False
    """Whether the gateway creates nothing in the cluster before its first client connects."""


class SessionPoolRunner:
    """Keeps a session pool running for one credential. After a transient failure it starts a new pool on a
    new connection to the cluster. Closing the old connection discards whatever the failed pool left open.
    """

    def __init__(self, pools: SessionPools, credential: Credential) -> None:
        self._pools = pools
        self._credential = credential
        self._cluster = pools.connect(credential)
        self._pool: SessionPool | None = None
        self._error: MillpondError = ClientClosed(what="gateway")
        """The reason why there is no pool. Once `run` has returned, `wait_for_pool` raises this error."""
        self._decided = asyncio.Event()
        """Set while the pool is open, and once `run` has returned."""
        self._has_warned = False
        self._is_stopping = False
        self._task: asyncio.Task[object] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether the pool has clients."""
        return self._pool is not None and self._pool.is_busy

    @property
    def lag_s(self) -> float:
        """The highest delivery lag that the pool knows of."""
        return 0.0 if self._pool is None else self._pool.highest_lag_s

    async def wait_for_pool(self) -> SessionPool:
        """Wait until the pool is open. Raises MillpondError if that takes too long, or it never will be."""
        try:
            async with asyncio.timeout(OPEN_SECONDS):
                while not self._decided.is_set():
                    await self._decided.wait()
        except TimeoutError:
            raise BrokerNotReady(reason="the gateway has no connection to the cluster") from None
        if self._pool is None:
            raise copy.copy(self._error)
        return self._pool

    def stop(self) -> None:
        """Stop the pool, which stores its sessions, or give up connecting."""
        self._is_stopping = True
        if self._pool is not None:
            self._pool.stop()
        elif self._task is not None:
            self._task.cancel()

    async def run(self, admit: Admit) -> None:
        """Run one pool after another, until `stop` or an error that is not transient."""
        self._task = asyncio.current_task()
        try:
            while not self._is_stopping:
                try:
                    await self._run_pool(admit)
                except (MillpondError, ExceptionGroup) as errors:
                    error = _first_leaf_error(errors)
                    if not isinstance(error, MillpondError):
                        _log.exception("the MQTT gateway failed, and is restarting")
                    elif self._cluster.is_refused or not is_transient(error):
                        self._error = error
                        return
                    elif not self._has_warned:
                        _log.warning("MQTT clients are waiting for the cluster: %s", error)
                        self._has_warned = True
                    await asyncio.sleep(RESTART_SECONDS)
                    self._cluster = self._pools.connect(self._credential)
        finally:
            self._decided.set()

    async def _run_pool(self, admit: Admit) -> None:
        pools = self._pools
        cluster = self._cluster
        try:
            async with cluster.running(admit):
                await cluster.client()
                async with pools.queues(cluster) as queues:
                    self._pool = SessionPool(
                        cluster, queues, pools.background, pools.options.refused_filters, pools.unannounced
                    )
                    await self._pool.run(self._on_pool_opened)
        finally:
            self._pool = None
            self._decided.clear()

    def _on_pool_opened(self) -> None:
        self._has_warned = False
        self._decided.set()


class SessionPools(Pool[SessionPoolRunner]):
    """The session pools of an MQTT port: the gateway's own pool, and one for each credential that the
    gateway's own pool cannot serve.
    """

    def __init__(
        self,
        connect: Callable[[Credential], Cluster],
        queues: Callable[[Cluster], AbstractAsyncContextManager[Queues]],
        options: Options,
    ) -> None:
        """`connect` creates a connection to the cluster, and `queues` the service for work queues on it."""
        super().__init__(lambda credential: SessionPoolRunner(self, credential), options.credentials_max)
        self.connect: Final = connect
        self._own: Final = own_credential()
        self._jwts = Jwts(connect(ANONYMOUS).bootstrap)
        self.queues: Final = queues
        self.options: Final = options
        self.unannounced: Final[set[SessionPool]] = set()
        """The pools that read `mqtt.live`, but have no right to send heartbeats. They add themselves."""

    async def warm_up(self) -> None:
        """Open the gateway's own pool before the first client needs it. Gives up quietly on an error or
        timeout.
        """
        with suppress(MillpondError, TimeoutError), self.use(self._own) as runner:
            async with asyncio.timeout(WARM_UP_SECONDS):
                await runner.wait_for_pool()

    @asynccontextmanager
    async def admit(self, connect: Connect) -> AsyncIterator[tuple[SessionPool, Login]]:
        """Yield a client's pool, which stays open during the block, and the login that the pool has to check
        for this client. Raises MillpondError if the client is refused, or the cluster is unreachable.
        """
        credential = _credential_of_connect(connect)
        if credential == ANONYMOUS:
            if self.options.allows_anonymous is False:
                raise Unauthenticated(reason="this gateway requires a token or a password")
            if self.options.allows_anonymous:
                with self.use(self._own) as runner:
                    yield await runner.wait_for_pool(), UNRESTRICTED
                return
        elif (found := await self._admit_to_own_pool(credential)) is not None:
            yield found
            return
        elif (accepted := await self._jwts.accept(credential.secret)) is not None:
            login = UNRESTRICTED._replace(expires_ms=now_ms() + int(1000 * accepted.left_s))
            with self.use(accepted.credential) as runner:
                yield await runner.wait_for_pool(), login
            return
        async with self.use_pool(connect) as pool:
            yield pool, UNRESTRICTED

    async def _admit_to_own_pool(self, credential: Credential) -> tuple[SessionPool, Login] | None:
        """Return the gateway's own pool, which is never evicted, with a client's login. Returns None if the
        client needs a pool with its credential.
        """
        if self.refuses_anonymous and self._own == ANONYMOUS:
            return None
        try:
            with self.use(self._own) as runner:
                pool = await runner.wait_for_pool()
        except (Unauthenticated, Forbidden):
            return None
        if await self._jwts.is_for_cluster(credential.secret):
            credential = Credential(token=credential.secret)
        login = await pool.logins.check(credential) if pool.has_all_rights else None
        if login is None or login.is_foreign:
            return None
        if self._own == OWN and login.is_unrestricted and not login.ticket:
            return None  # the brokers have ignored the credential, so the client is anonymous
        if not login.is_unrestricted and may(login, "administer", SESSIONS):
            # An administrator is not a device. It gets a connection of its own, so that the brokers apply its
            # rules for queues, and its quotas.
            return None
        if not may_connect(login):
            raise Forbidden(principal=login.principal, operation="use", resource="any MQTT topic")
        if await runner.wait_for_pool() is not pool:
            raise BrokerNotReady(reason="the gateway has just reconnected to the cluster")
        return pool, login

    @asynccontextmanager
    async def use_pool(self, connect: Connect) -> AsyncIterator[SessionPool]:
        """Yield the pool for a CONNECT's credential, and keep it open during the block. Raises MillpondError
        if the cluster refuses the client or is unreachable.
        """
        with self.use(_credential_of_connect(connect)) as runner:
            yield await runner.wait_for_pool()


def _credential_of_connect(connect: Connect) -> Credential:
    if connect.password is None and connect.user_name is None:
        return ANONYMOUS
    try:
        return credential_of(connect.user_name or "", (connect.password or b"").decode())
    except UnicodeDecodeError:
        raise Unauthenticated(reason="the password is not UTF-8") from None


def _first_leaf_error(error: BaseException) -> BaseException:
    """Return the first error of a nested group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error

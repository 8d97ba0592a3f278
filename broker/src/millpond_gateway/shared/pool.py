"""A pool with one connection to the cluster for each credential, so that brokers know who calls.

A credential is *unproven* until the cluster accepts it, and *proven* from then on. The rules are:

- Unproven credentials have a small limit of their own, and never evict a connection. So made-up credentials
  cannot take the place of a real client.
- In a full pool, a newly proven credential evicts the connection that has been idle longest. If no connection
  is idle, the credential is refused.
- A refusal is remembered for a few seconds.
- The anonymous connection and the gateway's own count towards no limit and never expire.

`http.gateway`, `mqtt.session_pools` and `kafka.app` create the pools.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Final, Generic, Protocol, Self, TypeAlias, TypeVar

from millpond.errors import BrokerNotReady, ClientClosed, InvalidConfig, Unauthenticated
from millpond_gateway.shared.credential import ANONYMOUS, OWN, Credential
from millpond_gateway.shared.tasks import Background

PROVEN_MAX: Final = 100
"""The default limit of accepted credentials. Each one has connections to all brokers."""
UNPROVEN_MAX: Final = 16
"""How many new credentials are checked with the cluster at once. This also slows a client that guesses."""
IDLE_SECONDS: Final = 300.0
"""A connection is closed after this long without use."""
REFUSED_MAX: Final = 1000
"""How many refused credentials are remembered."""
REFUSED_SECONDS: Final = 5.0
"""How long a refusal is remembered. It is short because the credential may have been created just now."""
POLL_SECONDS: Final = 10.0
"""How often the pool looks for idle connections."""
_PERMANENT: Final = (ANONYMOUS, OWN)

Admit: TypeAlias = Callable[[], bool]
"""Tells the pool that the cluster has accepted a credential. Returns whether the pool has room for it."""


class PooledConnection(Protocol):
    """A connection to the cluster, with whatever a protocol keeps for the clients of one credential."""

    @property
    def is_busy(self) -> bool:
        """Whether clients depend on the connection even while nobody is inside `Pool.use`."""
        ...

    async def run(self, admit: Admit) -> None:
        """Connect, call `admit`, and serve until `stop`. Return early if the cluster or the pool refuses the
        credential. From then on, calls on the connection raise the reason for the refusal.
        """
        ...

    def stop(self) -> None:
        """Make `run` return, even if it has not started yet."""
        ...


T = TypeVar("T", bound=PooledConnection)


def pool_full_error() -> BrokerNotReady:
    """Return the error for a credential that the pool has no room for."""
    return BrokerNotReady(reason="too many credentials are in use at this gateway (--max-credentials)")


class _Entry(Generic[T]):
    """A pooled connection, with the number of its current users. `with entry:` counts as one use."""

    def __init__(self, connection: T) -> None:
        self.connection: Final = connection
        self.is_proven = False
        self.used_at = _now()
        self._users = 0

    def __enter__(self) -> T:
        self._users += 1
        return self.connection

    def __exit__(self, *_: object) -> None:
        self._users -= 1
        self.used_at = _now()

    @property
    def is_idle(self) -> bool:
        return not self._users and not self.connection.is_busy


class Pool(Generic[T]):
    """One port's connections to the cluster, one for each credential. Enter it with `async with`."""

    def __init__(self, connect: Callable[[Credential], T], proven_max: int = PROVEN_MAX) -> None:
        """`connect` creates a connection without I/O. It raises InvalidConfig for a malformed credential."""
        self._connect = connect
        self._proven_max = proven_max
        self._entries: dict[Credential, _Entry[T]] = {}
        self._refused: dict[Credential, tuple[_Entry[T], float]] = {}
        """For each refused credential: the entry with its closed connection, whose calls raise the reason,
        and the time at which the refusal expires. Oldest first.
        """
        self.background: Final = Background()
        """Runs the connections, and other tasks that end when they do. Leaving the pool waits for all."""
        self.is_closed = False
        self.refuses_anonymous = False
        """Whether the cluster refused the latest attempt to connect without a credential."""

    async def __aenter__(self) -> Self:
        await self.background.__aenter__()
        self._sweep_timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._sweep)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
        await self.background.__aexit__(kind, error, trace)

    def __iter__(self) -> Iterator[T]:
        return (entry.connection for entry in self._entries.values())

    def close(self) -> None:
        """Stop all connections, and open no more."""
        self.is_closed = True
        self._sweep_timer.cancel()
        for credential in list(self._entries):
            self._evict(credential)

    def use(self, credential: Credential) -> AbstractContextManager[T]:
        """Return a context manager for a credential's connection, which is not evicted during the block. The
        connection opens in the background, so it is the calls on the connection that raise if the cluster is
        unreachable or the credential is refused.

        Raises Unauthenticated for a malformed credential, BrokerNotReady while too many credentials are
        unproven, and ClientClosed after `close`.
        """
        if (entry := self._entries.get(credential)) is not None:
            return entry
        if self.is_closed:
            raise ClientClosed(what="gateway")
        if credential in self._refused:
            entry, until = self._refused[credential]
            if _now() < until:
                return entry
            del self._refused[credential]
        if credential not in _PERMANENT and len(self._entries_towards_limit(is_proven=False)) >= UNPROVEN_MAX:
            raise pool_full_error()
        try:
            entry = self._entries[credential] = _Entry(self._connect(credential))
        except InvalidConfig as error:
            raise Unauthenticated(reason=error.reason) from None
        self.background.start(self._run_connection(credential, entry), "gateway-connection")
        return entry

    def _entries_towards_limit(self, *, is_proven: bool) -> dict[Credential, _Entry[T]]:
        """Return the entries that count towards the limit of proven, or of unproven, credentials."""
        return {
            credential: entry
            for credential, entry in self._entries.items()
            if credential not in _PERMANENT and entry.is_proven == is_proven
        }

    async def _run_connection(self, credential: Credential, entry: _Entry[T]) -> None:
        try:
            await entry.connection.run(lambda: self._admit(credential, entry))
        finally:
            # An entry that was not evicted ends only when it is refused.
            if self._entries.get(credential) is entry:
                del self._entries[credential]
                if len(self._refused) >= REFUSED_MAX:
                    del self._refused[next(iter(self._refused))]
                self._refused[credential] = entry, _now() + REFUSED_SECONDS
                self.refuses_anonymous |= credential == ANONYMOUS

    def _admit(self, credential: Credential, entry: _Entry[T]) -> bool:
        """Mark a credential as proven, evicting an idle connection if necessary. Returns False if there is no
        room, or the entry was evicted meanwhile.
        """
        if self._entries.get(credential) is not entry:  # the entry was evicted while it was connecting
            return False
        if credential == ANONYMOUS:
            self.refuses_anonymous = False
        if (
            credential not in _PERMANENT
            and not entry.is_proven
            and len(proven := self._entries_towards_limit(is_proven=True)) >= self._proven_max
        ):
            idle = [each for each in proven if proven[each].is_idle]
            if not idle:
                return False
            self._evict(min(idle, key=lambda each: proven[each].used_at))
        entry.is_proven = True
        return True

    def _evict(self, credential: Credential) -> None:
        self._entries.pop(credential).connection.stop()

    def _sweep(self) -> None:
        """Close the connections that have been idle for too long."""
        self._sweep_timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._sweep)
        now = _now()
        for credential, entry in list(self._entries.items()):
            if not entry.is_idle:
                entry.used_at = now
            elif credential not in _PERMANENT and now >= entry.used_at + _idle_seconds(credential):
                self._evict(credential)


def _idle_seconds(credential: Credential) -> float:
    """Return how long an unused connection stays. It closes before its JWT ends, while it can still write."""
    is_ending = (
        credential.shared is not None and credential.shared.ends_at - time.monotonic() < 2 * POLL_SECONDS
    )
    return POLL_SECONDS if is_ending else IDLE_SECONDS


def _now() -> float:
    return asyncio.get_running_loop().time()

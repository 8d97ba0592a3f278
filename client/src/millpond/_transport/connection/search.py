"""Finds the broker whose metadata a client watches, and decides which cluster the client follows (rule N2).

A search asks brokers only for their cluster's id. It opens no watches, since each begins with all metadata,
and counts against quotas. `first` is for a new client, and `again` for one that has lost its watch.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from millpond._core.cluster_view import NotReady, NotTrusted, Unreached
from millpond._platform.background import Tasks
from millpond._streams.race import race
from millpond._transport.connection.channel import Link
from millpond._transport.connection.tls import NOT_A_BROKER
from millpond.wire.errors import (
    BrokerNotReady,
    ClusterUnavailable,
    InvalidConfig,
    MillpondError,
    OperationTimeout,
    Unauthenticated,
    UnsupportedFormat,
)

COMPARE_SECONDS: Final = 0.2
"""How long a new client waits for the other bootstrap addresses once one has answered, to compare their
clusters. A dead machine among them delays the client by no more than this.
"""

_log: Final = logging.getLogger("millpond")


class Found(NamedTuple):
    """Where to watch, and the cluster that has to answer there; empty for any."""

    address: str
    cluster_id: bytes


class Search:
    """The searches of one client, one at a time.

    link: returns the client's link to an address.
    new_link: returns a link whose calls name no cluster. The search closes it.
    ask: returns the id of the cluster that answers on a link, within a time limit. Raises as `Link.call`.
    """

    def __init__(
        self,
        bootstrap: Sequence[str],
        tasks: Tasks,
        link: Callable[[str], Link],
        new_link: Callable[[str], Link],
        ask: Callable[[Link], Awaitable[bytes]],
    ) -> None:
        self._bootstrap = bootstrap
        self._tasks = tasks
        self._link = link
        self._new_link = new_link
        self._ask = ask
        self.tried: dict[str, str] = {}
        """The last error of each address since the watch last worked."""
        self.refusal: Unauthenticated | InvalidConfig | None = None
        """The error that shows the client's settings to be wrong, if there was one since the watch last
        worked.
        """
        self._ours = set(bootstrap if len(bootstrap) == 1 else ())
        """The addresses at which the client's cluster has answered. The client follows another cluster only
        if one of these answers for it.
        """
        self.outrun: set[str] = set()
        """The bootstrap addresses that had not answered when `first` returned. Each stays until it answers or
        fails.
        """

    async def first(self, addresses: Sequence[str]) -> Found | None:
        """Ask all addresses at once, and return the first in their order that has answered.

        Returns None if none answers, or if they answer for different clusters.
        """
        if len(addresses) == 1:
            return Found(addresses[0], b"")
        ids: dict[str, bytes] = {}
        found: Found | None = None

        async def ask(link: Link) -> None:
            if isinstance(answer := await self._answer_on(link), bytes):
                ids[link.address] = answer
                # This may run after `first` has returned. Another cluster that answers so late only causes a
                # warning.
                if found is None or answer == found.cluster_id:
                    self._ours.add(link.address)
                else:
                    _log.warning("%s; this client stays with that of %s", _conflict(ids), found.address)

        asking = [self._tasks.start(ask(self._link(address)), "search") for address in addresses]
        while not (ids or self.refusal) and (waiting := [task for task in asking if not task.done()]):
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait(asking, timeout=COMPARE_SECONDS)
        self.outrun = {address for address, task in zip(addresses, asking, strict=True) if not task.done()}
        if len(set(ids.values())) > 1:
            self.refusal = _conflict(ids)
            return None
        found = next((Found(address, ids[address]) for address in addresses if address in ids), None)
        return found

    async def again(self, addresses: Sequence[str], cluster_id: bytes) -> Found | None:
        """Return a broker of this cluster, or None.

        If no address can have such a broker, return one of the cluster that has replaced it, if there is one.
        An address that is not ready, or refuses the credentials, may still have one.
        """
        undecided: list[str] = []

        async def attempt(address: str) -> Found | None:
            answer = await self._answer_on(self._link(address))
            if answer == cluster_id:
                self.tried.pop(address, None)
                self._ours.add(address)
                return Found(address, cluster_id)
            if isinstance(answer, BrokerNotReady | Unauthenticated):
                undecided.append(address)
            return None

        found = await race(addresses, attempt)
        return found if found or undecided else await self._replacement()

    async def _replacement(self) -> Found | None:
        """Return a broker of the other cluster at the bootstrap addresses, if there is exactly one."""
        ids: dict[str, bytes] = {}
        for address in self._bootstrap:
            if self.tried.get(address) is Unreached.OTHER_CLUSTER:
                link = self._new_link(address)
                try:
                    ids[address] = await self._ask(link)
                except MillpondError as error:
                    self.tried[address] = f"{Unreached.OTHER_CLUSTER}: {error}"
                    return None
                finally:
                    await link.close()
        if len(set(ids.values())) != 1 or self._ours.isdisjoint(ids):
            return None
        return Found(*next(iter(ids.items())))

    async def _answer_on(self, link: Link) -> bytes | MillpondError:
        try:
            return await self._ask(link)
        except MillpondError as error:
            self.failed(link, error)
            return error.with_traceback(None)
        finally:
            self.outrun.discard(link.address)

    def failed(self, link: Link, error: MillpondError) -> None:
        """Note why an address gave no metadata."""
        reason = str(error)
        match error:
            case ClusterUnavailable():
                reason = error.tried.get(link.address, reason)
            case OperationTimeout():
                reason = f"connected, but no answer within {error.timeout:g} s"
            case UnsupportedFormat():
                reason = Unreached.PEER_PORT
            case BrokerNotReady():
                reason = NotReady(error)
            case Unauthenticated():
                self.refusal = error
        # Keep an earlier diagnosis, which says more than this error.
        earlier = self.tried.get(link.address)
        if not (link.may_be_untrusted and (isinstance(earlier, NotTrusted) or earlier is NOT_A_BROKER)):
            self.tried[link.address] = reason

    async def diagnose(self) -> None:
        """Look for causes that gRPC hides, such as TLS. That may take seconds, so call it only if all
        addresses have failed.
        """

        async def examine(link: Link) -> None:
            if (reason := await link.diagnose()) is not None:
                self.tried[link.address] = reason

        if links := [link for link in map(self._link, self.tried) if link.may_be_untrusted]:
            await asyncio.wait([self._tasks.start(examine(link), "diagnosis") for link in links])


def _conflict(ids: dict[str, bytes]) -> InvalidConfig:
    clusters = ", ".join(f"{address} for {ids[address].hex()}" for address in sorted(ids))
    return InvalidConfig(key="bootstrap", reason=f"its addresses answer for different clusters: {clusters}")

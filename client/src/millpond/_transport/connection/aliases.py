"""Reaches a broker at a bootstrap address when its advertised address fails (rule N3).

A bootstrap address that has responded as one member, and never as another, is an *alias* of that member. A
link to an alias is an ordinary link, so TLS and direct connections use the alias's host name.

`connection.py` owns the `Aliases`. `detours.py` looks for an alias before it opens a tunnel.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from millpond._core.cluster_view import ClusterView, may_be_balancer
from millpond._platform.background import Tasks
from millpond._streams.race import HEAD_START_SECONDS, race
from millpond._transport.connection.channel import NOTHING, Link
from millpond._transport.connection.tunnel import METADATA
from millpond.wire.errors import MillpondError

ALIAS_PROBE_SECONDS: Final = 1.0
"""The timeout for identifying the broker at a bootstrap address. It is short because a tunnel may be next."""
ADVERTISED_PROBE_SECONDS: Final = 3.0
"""The timeout for identifying the broker at an advertised address."""
ADVERTISED_AGAIN_SECONDS: Final = 30.0
"""The interval between probes of a member's advertised address while its alias is in use."""

_log: Final = logging.getLogger("millpond")


class Aliases:
    """The aliases of one client.

    link: returns the client's link to a member.
    new_link: returns a temporary link to an address.
    """

    def __init__(
        self,
        bootstrap: Sequence[str],
        tasks: Tasks,
        view: Callable[[], ClusterView],
        link: Callable[[int], Link],
        new_link: Callable[[str], Link],
    ) -> None:
        self._bootstrap = bootstrap
        self._tasks = tasks
        self._view = view
        self._link = link
        self._new_link = new_link
        self._member_at: dict[str, int] = {}
        """The member that has responded at each bootstrap address; 0 once several have."""
        self._in_use: dict[int, str] = {}
        """The aliases that replace advertised addresses, by member."""
        self._probing: dict[int, asyncio.Task[None]] = {}
        """The latest `_probe_advertised` task of each member. It runs while the member is in `_in_use`."""

    def address_of(self, broker: int, advertised: str) -> str:
        """Return the address for new calls to a member."""
        return self._in_use.get(broker, advertised)

    def note_response(self, address: str, broker: int) -> None:
        """Record which member has responded at an address. 0 stands for an unknown or unexpected one."""
        if address in self._bootstrap and (known := self._member_at.setdefault(address, broker)) != broker:
            self._member_at[address] = 0
            if self._in_use.get(known) == address:
                self._drop(known)

    def note_misled(self, link: Link) -> None:
        """Stop using an alias at which another member has rejected a call."""
        if self._in_use.get(link.broker_id) == link.address:
            self.note_response(link.address, 0)

    async def choose_at_start(self) -> None:
        """Choose the addresses of the members that have responded, so that no first call has to fail."""
        aliases = {
            broker.id: address
            for broker in self._view().brokers.values()
            for address in self._candidates(broker.id)
            # The default address, localhost, is not worth a probe in every new client.
            if address in self._member_at and address.replace("localhost:", "127.0.0.1:") != broker.address
        }
        await self._adopt(aliases)

    async def find(self, broker: int) -> bool:
        """Look for a working address after a member's link has failed. Returns whether new calls use one."""

        async def attempt(address: str) -> str | None:
            if member := await self._identify(address, ALIAS_PROBE_SECONDS):
                self.note_response(address, member)
            return address if member == broker == self._member_at[address] else None

        if (alias := await race(self._candidates(broker), attempt)) is None:
            if broker in self._in_use and await self._is_at_advertised(broker):
                self._drop(broker)
                return True
            return False
        await self._adopt({broker: alias})
        if broker not in self._in_use or broker not in self._view().brokers:
            return False
        # A stopped container's name does not resolve, and gRPC then backs off for up to two minutes.
        await self._link(broker).reconnect()
        return True

    def _candidates(self, broker: int) -> list[str]:
        """Return the bootstrap addresses that are, or may turn out to be, aliases of a member."""
        brokers = self._view().brokers
        # A single address for several brokers is often a load balancer's.
        if broker not in brokers or len(self._bootstrap) == 1 < len(brokers):
            return []
        member_at = {each.address: each.id for each in brokers.values()} | self._member_at
        others = (address for address in self._bootstrap if address != brokers[broker].address)
        return [address for address in others if member_at.get(address, broker) == broker]

    async def _adopt(self, aliases: dict[int, str]) -> None:
        """Use these aliases, except for members that respond promptly at their advertised addresses."""
        first_probes = []
        for broker in aliases:
            if broker not in self._probing or self._probing[broker].done():
                probed = asyncio.get_running_loop().create_future()
                first_probes.append(probed)
                self._probing[broker] = self._tasks.start(self._probe_advertised(broker, probed), "alias")
        if first_probes:
            await asyncio.wait(first_probes, timeout=HEAD_START_SECONDS)
        for broker, alias in aliases.items():
            if not self._probing[broker].done() and self._member_at[alias] == broker:
                self._in_use[broker] = alias
                _log.debug("using the bootstrap address %s for broker %d", alias, broker)

    async def _probe_advertised(self, broker: int, probed: asyncio.Future[None]) -> None:
        """Run until a member needs no alias. `probed` completes after the first probe."""
        try:
            is_reachable = await self._is_at_advertised(broker)
            probed.set_result(None)
            while not is_reachable and broker in self._view().brokers:
                await asyncio.sleep(ADVERTISED_AGAIN_SECONDS)
                is_reachable = await self._is_at_advertised(broker)
        finally:
            self._in_use.pop(broker, None)

    def _drop(self, broker: int) -> None:
        self._in_use.pop(broker, None)
        self._probing[broker].cancel()

    async def _is_at_advertised(self, broker: int) -> bool:
        """Whether a member responds at its advertised address, and no other member advertises that."""
        member = self._view().brokers.get(broker)
        if member is None or may_be_balancer(self._view(), member.address):
            return False
        return await self._identify(member.address, ADVERTISED_PROBE_SECONDS) == broker

    async def _identify(self, address: str, timeout: float) -> int:
        """Return the member of this cluster that responds on a new connection to an address, or 0."""
        probe = self._new_link(address)
        probe.cluster_id = self._view().cluster_id
        try:
            with suppress(MillpondError):
                response = await probe.call(METADATA, "Describe", NOTHING, timeout)
                if response.cluster_id == probe.cluster_id:
                    return int(response.told_by)
            return 0
        finally:
            await probe.close()

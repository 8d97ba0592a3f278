"""Decides when calls to a broker go through a tunnel, and when directly again (rule N3)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from millpond._core.cluster_view import ClusterView
from millpond._transport.channel import Dial, Link
from millpond._transport.tasks import Tasks
from millpond._transport.tunnel import METADATA, open_tunnel
from millpond.v1 import metadata_pb2
from millpond.wire.errors import ClientClosed, MillpondError

PROBE_SECONDS: Final = 3.0
"""How long a broker may take to say who it is."""
SEARCH_AGAIN_SECONDS: Final = 1.0
DIRECT_AGAIN_SECONDS: Final = 5.0
"""The pause between attempts to reach a broker directly while a tunnel leads to it."""

_NO_TOPICS: Final = metadata_pb2.DescribeRequest(topics=["."])
_log: Final = logging.getLogger("millpond")


class Detours:
    """The tunnels of one client."""

    def __init__(
        self,
        tasks: Tasks,
        view: Callable[[], ClusterView],
        entry: Callable[[], Link | None],
        new_link: Callable[[str], Link],
    ) -> None:
        """`entry` returns the link to a broker that answers directly."""
        self._tasks, self._view, self._entry, self._new_link = tasks, view, entry, new_link
        self._running: dict[str, asyncio.Task[None]] = {}
        self._is_told = False

    def unreached(self, link: Link) -> None:
        """Look for another way to the broker of a link that has failed to connect."""
        if link.address not in self._running:
            task = self._running[link.address] = self._tasks.start(self._divert(link), "detour")
            task.add_done_callback(lambda _: self._running.pop(link.address))

    async def _divert(self, link: Link) -> None:
        address = link.address
        with suppress(ClientClosed):
            if (broker := self._member_at(address)) is None or self._entry() in (None, link):
                return
            dial = partial(open_tunnel, self._entry, broker, self._tasks)
            # The direct way is tried last, so that a broker that has just started gets no tunnel.
            if await self._answers(address, broker, dial) and not await self._answers(address, broker):
                link.go_through(dial)
                self._tell(broker, address)
            await asyncio.sleep(SEARCH_AGAIN_SECONDS)
            while link.is_tunnelled:
                await asyncio.sleep(DIRECT_AGAIN_SECONDS)
                if self._member_at(address) != broker or await self._answers(address, broker):
                    link.go_through(None)

    def _member_at(self, address: str) -> int | None:
        return next((its for its, each in self._view().brokers.items() if each.address == address), None)

    async def _answers(self, address: str, broker: int, dial: Dial | None = None) -> bool:
        probe = self._new_link(address)
        probe.cluster_id = self._view().cluster_id
        try:
            probe.go_through(dial)
            answer = await probe.call(METADATA, "Describe", _NO_TOPICS, PROBE_SECONDS)
        except ClientClosed:
            raise
        except MillpondError:
            return False
        finally:
            await probe.close()
        return answer.cluster_id == probe.cluster_id and answer.told_by in (broker, 0)

    def _tell(self, broker: int, address: str) -> None:
        if not self._is_told:
            self._is_told = True
            _log.warning(
                "broker %d cannot be reached at %s, the address that it gives to clients (broker.advertise); "
                "using a tunnel through an address that answers, which is slower",
                broker,
                address,
            )

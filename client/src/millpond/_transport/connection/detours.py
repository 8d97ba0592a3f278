"""Decides when calls to a broker go through a tunnel, and when directly again (rule N3).

A broker's advertised address may be unreachable from where the client is. Another broker, the *entry*, then
carries the bytes (`tunnel.py`). A link changes over only if its broker answers in a tunnel, fails to answer
directly, and answers in a tunnel again. So a broker that is merely down gets no tunnel. Neither does one
that responds at a bootstrap address (`aliases.py`).

`connection.py` owns the `Detours`, and tells it of each link that fails to connect.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from google.protobuf.descriptor import ServiceDescriptor

from millpond._core.cluster_view import ClusterView, may_be_balancer
from millpond._platform.background import Tasks
from millpond._streams.race import HANDSHAKE_SECONDS_MAX, race
from millpond._transport.connection.aliases import Aliases
from millpond._transport.connection.channel import Dial, Link, may_have_arrived
from millpond._transport.connection.tunnel import METADATA, call_through, open_tunnel
from millpond.v1 import metadata_pb2
from millpond.wire.errors import ClientClosed, ClusterUnavailable, MillpondError, OperationTimeout

PROBE_SECONDS: Final = 3.0
"""How long a broker may take to say who it is on the direct way, unless the link is known to be slow."""
HANDSHAKE_POLL_SECONDS: Final = 0.25
"""The pause before a broker is asked again while a slow handshake goes on."""
SEARCH_AGAIN_SECONDS: Final = 1.0
"""After a decision about a link, its failures start no new search for this long."""
DIRECT_AGAIN_SECONDS: Final = 5.0
"""The pause between attempts to reach a broker directly while a tunnel leads to it."""
OTHER_ENTRY_SECONDS: Final = 1.0
"""The pause after a second entry has refused a tunnel too. Each costs a connection."""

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
        addresses: Callable[[], Sequence[str]],
        *,
        aliases: Aliases,
    ) -> None:
        """`entry` returns the link to a broker that answers directly, and `addresses` all known ones."""
        self._tasks = tasks
        self._aliases = aliases
        self._view = view
        self._entry = entry
        self._new_link = new_link
        self._running: dict[Link, asyncio.Event] = {}
        """The links for which `_divert` runs. The event is set once that task has decided on a way, or has
        ended.
        """
        self._is_told = False
        """Whether the warning about tunnels was logged. A client logs it once."""
        self._addresses = addresses
        self._turns: Counter[int] = Counter()
        """For each member, how often a second entry gave no tunnel to it. That chooses the next address to
        try.
        """
        self._other_entry_at: dict[int, float] = {}
        """For each member, the time before which no second entry is tried; see OTHER_ENTRY_SECONDS."""

    def unreached(self, link: Link) -> None:
        """Look for another way to the broker of a link that has failed to connect."""
        if link not in self._running:
            decided = self._running[link] = asyncio.Event()
            task = self._tasks.start(self._divert(link, decided), "detour")
            task.add_done_callback(lambda _: self._running.pop(link).set())

    async def find_way(self, link: Link) -> None:
        """Wait until the link's broker has an alias or a tunnel if it needs one, for a caller that has only
        one attempt. An alias has its own link, so the caller must look the link up again.
        """
        try:
            if not link.is_tunnelled and self._entry() is not None:
                await link.call(METADATA, "Describe", _NO_TOPICS, PROBE_SECONDS)
        except MillpondError:
            if (decided := self._running.get(link)) is not None:
                await decided.wait()  # bounded, since each call of `_divert` has a time limit

    async def ask(
        self, link: Link, service: ServiceDescriptor, method: str, request: Any, timeout: float
    ) -> Any:
        """As `Link.call`, for a question to a member that changes nothing and is asked only once. If there is
        no prompt answer, it also goes through a tunnel. An error is that of the direct way.
        """
        if link.is_tunnelled or self._entry() is None:
            return await link.call(service, method, request, timeout)
        clock = asyncio.get_running_loop().time
        errors = list[MillpondError]()
        until = clock() + timeout

        async def attempt(way: str) -> Any:
            if way == "direct":
                try:
                    return await link.call(service, method, request, timeout)
                except (ClusterUnavailable, OperationTimeout) as error:
                    errors.append(error)
                except MillpondError as refusal:
                    return refusal
            else:
                with suppress(MillpondError):
                    if (entry := self._entry()) is not None and entry is not link:
                        return await call_through(entry, link, (service, method, request, until - clock()))
            return None

        answer = await race(("direct", "tunnel"), attempt)
        if answer is None or isinstance(answer, MillpondError):
            raise answer or errors[0]
        return answer

    async def _divert(self, link: Link, decided: asyncio.Event) -> None:
        """Give a link a tunnel if it needs one, and keep checking until it needs that no longer."""
        with suppress(ClientClosed):
            if (broker := self._member_of(link)) is None or await self._aliases.find(broker):
                return
            if self._entry() in (None, link):
                return
            dial = partial(self._dial, broker)
            # The tunnel is tried first, so that a broker that has just started gets no tunnel.
            clock = asyncio.get_running_loop().time
            began = clock()
            is_there = await self._answers(link, broker, dial)
            # The direct way needs as many round trips, after a first handshake that may run out of time.
            directly = partial(self._needs_no_tunnel, link, broker, retry_for_s=2 * (clock() - began))
            # The tunnel is asked again, since the broker itself may just have stalled or stopped.
            if is_there and not await directly() and await self._answers(link, broker, dial):
                link.go_through(dial)
                self._tell(broker, link.address)
            decided.set()
            await asyncio.sleep(SEARCH_AGAIN_SECONDS)
            while link.is_tunnelled:
                await asyncio.sleep(DIRECT_AGAIN_SECONDS)
                if self._member_of(link) != broker or await directly():
                    link.go_through(None)

    async def _needs_no_tunnel(self, link: Link, broker: int, *, retry_for_s: float) -> bool:
        return await self._aliases.find(broker) or await self._answers(link, broker, retry_for_s=retry_for_s)

    async def _dial(self, broker: int) -> socket.socket:
        """Open a tunnel at the usual entry or, if that refuses or is not prompt, at another."""

        async def attempt(way: str) -> socket.socket | None:
            with suppress(OSError, MillpondError):
                if (entry := self._entry()) is not None:
                    return await (self._dial_at if way == "usual" else self._dial_beside)(entry, broker)
            return None

        if (found := await race(("usual", "other"), attempt, socket.socket.close)) is None:
            raise ConnectionRefusedError("connection refused")
        return found

    async def _dial_at(self, entry: Link, broker: int) -> socket.socket:
        try:
            return await open_tunnel(lambda: entry, broker, self._tasks)
        except asyncio.CancelledError:
            entry.leave_if_silent()
            raise

    async def _dial_beside(self, entry: Link, broker: int) -> socket.socket | None:
        """Open a tunnel at another address than `entry`, on a connection of its own.

        The addresses take turns, until one gives a tunnel. Returns None if there is none to try now.
        """
        view = self._view()
        clock = asyncio.get_running_loop().time
        # Skip the entry and the unreachable addresses, except a balancer's: it may lead to another broker.
        spent = {entry.address, *(link.address for link in self._running)}
        others = [each for each in self._addresses() if each not in spent or may_be_balancer(view, each)]
        if not others or clock() < self._other_entry_at.get(broker, 0.0):
            return None
        turn = self._turns[broker]
        ended = asyncio.Event()
        link = self._new_link(others[turn % len(others)])
        link.cluster_id = view.cluster_id
        self._tasks.start(_close_after(link, ended), "entry")
        self._turns[broker] += 1
        try:
            found = await open_tunnel(lambda: link, broker, self._tasks, ended.set)
        except OSError:
            self._other_entry_at[broker] = clock() + OTHER_ENTRY_SECONDS
            raise
        # This address has worked, so it stays the next one.
        self._turns[broker] = turn
        return found

    def _member_of(self, link: Link) -> int | None:
        """Return the id of the broker that a link leads to, or None if the view has no such member."""
        for broker_id, broker in self._view().brokers.items():
            address = self._aliases.address_of(broker_id, broker.address)
            if address == link.address and link.broker_id in (0, broker_id):
                return broker_id
        return None

    async def _answers(
        self, link: Link, broker: int, dial: Dial | None = None, *, retry_for_s: float = 0.0
    ) -> bool:
        """Whether this member of the cluster answers: in a tunnel of `dial`, or directly if that is None."""
        # Behind a load balancer, a new connection may reach another broker than the link's own would. So the
        # direct way of a misled link is tested on the link's own connection.
        is_new = dial is not None or not link.is_misled
        probe = self._new_link(link.address) if is_new else link.untunnelled()
        probe.cluster_id = self._view().cluster_id
        try:
            probe.go_through(dial)
            answer = await _describe(probe, HANDSHAKE_SECONDS_MAX if dial else PROBE_SECONDS, retry_for_s)
        except ClientClosed:
            raise
        except MillpondError:
            return False
        finally:
            if is_new:
                await probe.close()
        return bool(answer.cluster_id == probe.cluster_id and answer.told_by == broker)

    def _tell(self, broker: int, address: str) -> None:
        if not self._is_told:
            self._is_told = True
            _log.warning(
                "broker %d cannot be reached at %s; using a tunnel, which is slower. To avoid it, list a "
                "reachable address of every broker in the bootstrap addresses, or correct broker.advertise",
                broker,
                address,
            )


async def _close_after(link: Link, ended: asyncio.Event) -> None:
    try:
        await ended.wait()
    finally:
        await link.close()


async def _describe(link: Link, seconds: float, retry_for_s: float) -> Any:
    """Ask which broker answers on a link.

    Unless the connection is refused, ask again for up to `retry_for_s`, since a slow handshake may be going
    on.
    """
    clock = asyncio.get_running_loop().time
    until = clock() + retry_for_s
    while True:
        try:
            return await link.call(METADATA, "Describe", _NO_TOPICS, max(seconds, until - clock()))
        except ClusterUnavailable as error:
            if not may_have_arrived(error) or clock() + HANDSHAKE_POLL_SECONDS >= until:
                raise
        await asyncio.sleep(HANDSHAKE_POLL_SECONDS)

"""Keeps a client's view of the cluster up to date, by watching the metadata of one broker after another.

There is one watch stream at a time. It is the view's only writer, so within a cluster versions never
decrease. When the stream breaks, the client searches all known addresses (`search.py`), with growing pauses
after each search without success.

`connection.py` runs the `Watch` as a background task.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

import grpc.aio
from google.protobuf.message import DecodeError

from millpond._core.addresses import DEFAULT_PORT
from millpond._core.backoff import Backoff, grown_timeout_s
from millpond._core.cluster_view import ClusterView, Unreached, is_permanent_failure, may_be_balancer
from millpond._platform.background import Tasks
from millpond._streams.notices import ALIVE
from millpond._transport.connection.aliases import Aliases
from millpond._transport.connection.channel import NOTHING, Link
from millpond._transport.connection.search import Found, Search
from millpond._transport.connection.silence import WholeMessages
from millpond.v1 import metadata_pb2
from millpond.wire.errors import (
    BrokerNotReady,
    ClientClosed,
    ClusterUnavailable,
    InvalidRequest,
    OperationTimeout,
)

METADATA: Final = metadata_pb2.DESCRIPTOR.services_by_name["MetadataService"]

IDLE_MS: Final = 2000
"""How often a broker is asked for an update if nothing changes. Hundreds of clients may watch one broker,
and each message costs it more than a tenth of a millisecond.
"""
SILENCES: Final = 3
"""How many of these updates a broker may miss before the client tries the next address."""
LATE_SECONDS: Final = 2.0
"""How late one of these updates may be. Of this limit and SILENCES, the shorter applies."""
WATCH_FIRST_SECONDS: Final = 3.0
"""How long a broker may take to respond to a search, and to start a watch. It grows after each timeout."""
OVERLOAD_SECONDS: Final = 0.2
"""A pause that ends later than this shows that the process is overloaded."""
CALL_TURNS: Final = 8
"""An overloaded process gives the next search this many times its lateness as extra time."""
EXTRA_SECONDS_MAX: Final = 20.0
"""The most such extra time."""
WATCH_BEHIND_SECONDS: Final = 3.0
"""How long a broker's metadata may be older than the client's before the client tries the next address."""
WARN_AFTER_SECONDS: Final = 1.0
"""How long brokers are unreachable, while calls wait for them, before a warning is logged."""
RETRY: Final = Backoff(first_s=0.05, factor=2.0, max_s=1.0)
"""Pauses between rounds over all addresses. A restarted broker is found within a second."""
REFUSED_AGAIN_SECONDS: Final = 5.0
"""The pause before a client asks again for metadata after a broker refused its credentials."""

_WATCH: Final = metadata_pb2.WatchRequest(idle_ms=IDLE_MS).SerializeToString()

_log: Final = logging.getLogger("millpond")


def silence_timeout_s(idle_s: float) -> float | None:
    """The silence after which a broker is considered hung. `idle_s`: how often it sends; 0 means never."""
    return min(SILENCES * idle_s, idle_s + LATE_SECONDS) if idle_s else None


class OnUpdate(Protocol):
    """Changes the view."""

    def __call__(self, update: metadata_pb2.MetadataUpdate, address: str, *, whole: bool) -> None:
        """Apply what `address` has sent. `whole`: it replaces the view."""


class Watch:
    """The metadata watch of one client. `link` and `new_link` are as for `Search`.

    on_misdirected: called after each search that ends with `is_misdirected`.
    """

    def __init__(
        self,
        addresses: tuple[str, ...],
        tasks: Tasks,
        link: Callable[[str], Link],
        new_link: Callable[[str], Link],
        *,
        aliases: Aliases,
        view: Callable[[], ClusterView],
        on_update: OnUpdate,
        on_misdirected: Callable[[], None],
    ) -> None:
        self._addresses = addresses
        self._link = link
        self._aliases = aliases
        self._view = view
        self._on_update = on_update
        self._on_misdirected = on_misdirected
        self._loop = asyncio.get_running_loop()
        self.search = Search(addresses, tasks, link, new_link, self._ask_cluster_id)
        self.address: str | None = None
        """The address of the current watch."""
        self._extra_s = 0.0
        """How much longer than usual brokers may take to answer, because this process is overloaded."""
        self._timeouts: Counter[str] = Counter()
        """For each address, how many searches and watches have timed out since a watch last worked."""
        self._is_warned = False
        """Whether the current loss of all brokers was logged."""

    def known_addresses(self) -> tuple[str, ...]:
        """All known addresses without duplicates: the watched one, the cluster's, and the bootstrap ones."""
        first = () if self.address is None else (self.address,)
        brokers = (self._aliases.address_of(each.id, each.address) for each in self._view().brokers.values())
        return tuple(dict.fromkeys((*first, *brokers, *self._addresses)))

    @property
    def is_misdirected(self) -> bool:
        """Whether a new client's search is hopeless: no known address can ever be used with its settings."""
        if self._view().version >= 0:
            return False
        if self.search.refusal is not None:
            return True
        return all(is_permanent_failure(self.search.tried.get(each)) for each in self.known_addresses())

    def tried(self) -> dict[str, str]:
        """The last error of each known address."""
        return {address: self.search.tried.get(address, "no answer") for address in self.known_addresses()}

    def warn_unreachable(self, tried: dict[str, str], since: float) -> None:
        """Log once that callers wait for unreachable brokers, WARN_AFTER_SECONDS after that began."""
        if not self._is_warned and self._loop.time() - since >= WARN_AFTER_SECONDS:
            self._is_warned = True
            is_not_started = tried == {f"localhost:{DEFAULT_PORT}": Unreached.REFUSED}
            advice = ". To start a local cluster, run: millpond up" if is_not_started else ""
            _log.warning("%s; trying again%s", ClusterUnavailable(tried=tried), advice)

    async def run(self) -> None:
        """Keep a watch open to some broker until cancelled."""
        failures = 0
        began = self._loop.time()
        last: str | None = None
        search = self.search
        with suppress(ClientClosed):  # a closing client stops its tasks a moment later
            while True:
                known = self.known_addresses()
                # Rotate the addresses, so that the broker that was watched last is tried last.
                at = known.index(last) + 1 if last in known else 0
                known = known[at:] + known[:at]
                if self._view().version < 0:
                    found = await search.first(known)
                else:
                    found = await search.again(known, self._view().cluster_id)
                before = last
                if found is not None:
                    last = found.address
                if found is not None and await self._watch(found):
                    failures = 0
                    self._is_warned = False
                    search.refusal = None
                    search.tried.clear()
                    self._extra_s = 0.0
                    self._timeouts.clear()
                    # A watch that has worked was lost. Search again without a pause, unless the same broker
                    # has ended it twice in a row, or there is no other.
                    if last != before and len(self.known_addresses()) > 1:
                        continue
                elif search.refusal is None and (found is None or len(known) == 1):
                    await search.diagnose()
                failures += 1
                if self.is_misdirected:
                    self._on_misdirected()
                elif self._view().version < 0:
                    # `Connection.open` is still waiting. Later, calls that wait log their own warning.
                    self.warn_unreachable(self.tried(), began)
                delay_s = RETRY.delay_s(failures, random.random())  # noqa: S311 - only jitter
                await self._pause(delay_s if search.refusal is None else REFUSED_AGAIN_SECONDS)

    async def _pause(self, seconds: float) -> None:
        """Sleep, and set `_extra_s` by how late the sleep ends. Otherwise an overloaded process would time
        out every answer.
        """
        due = self._loop.time() + seconds
        await asyncio.sleep(seconds)
        late_s = self._loop.time() - due
        self._extra_s = min(CALL_TURNS * late_s, EXTRA_SECONDS_MAX) if late_s > OVERLOAD_SECONDS else 0.0

    def _first_response_s(self, address: str) -> float:
        return grown_timeout_s(WATCH_FIRST_SECONDS, self._timeouts[address]) + self._extra_s

    async def _ask_cluster_id(self, link: Link) -> bytes:
        try:
            response = await link.call(METADATA, "Describe", NOTHING, self._first_response_s(link.address))
        except OperationTimeout:
            self._timeouts[link.address] += 1
            raise
        except BrokerNotReady:
            await self._leave_broker(link)
            raise
        self._aliases.note_response(link.address, response.told_by)
        return bytes(response.cluster_id)

    async def _leave_broker(self, link: Link) -> None:
        """Reconnect if the address may be a load balancer's, which can then choose another broker.

        Otherwise a broker that answers, but is of no use, would keep its clients.
        """
        if may_be_balancer(self._view(), link.address):
            await link.reconnect()

    async def _watch(self, found: Found) -> bool:
        """Watch one broker until the stream ends. Returns whether it sent anything."""
        address = found.address
        heard = False
        # Whether the broker answers but is of no use, so that it is left at the end.
        is_useless = True
        timeout_s: float | None = self._first_response_s(address)
        version = -1
        current_at = self._loop.time()
        link = self._link(address)
        call = link.raw_watch(METADATA, "Watch", _WATCH)
        updates = WholeMessages(call, link, can_write=False)
        try:
            while (data := await updates.read(timeout_s)) is not grpc.aio.EOF:
                if data == ALIVE:
                    continue
                update = metadata_pb2.MetadataUpdate.FromString(data)
                if not heard:
                    timeout_s = silence_timeout_s(update.idle_ms / 1000)
                if update.HasField("changed"):
                    if found.cluster_id not in (update.changed.cluster_id, b""):
                        self.search.tried[address] = Unreached.OTHER_CLUSTER
                        break
                    if heard and version < self._view().version <= update.changed.version:
                        # The broker has caught up. If its cluster was put back to an earlier copy, its
                        # changes do not continue this view. A new watch begins with the whole metadata.
                        is_useless = False
                        break
                    self._aliases.note_response(address, update.changed.told_by)
                    self._on_update(update, address, whole=not heard)
                    version = update.changed.version
                heard = True
                self.address = address
                if version >= self._view().version:
                    current_at = self._loop.time()
                elif self._loop.time() - current_at >= WATCH_BEHIND_SECONDS:
                    self.search.tried[address] = "its metadata is behind"
                    break
            else:
                self.search.tried[address] = "the broker ended the metadata watch"
        except TimeoutError:
            is_useless = False  # `read` has left the connection, unless it is only slow
            self._timeouts[address] += 1
            self.search.tried[address] = f"connected, but no answer within {timeout_s:g} s"
        except grpc.aio.AioRpcError as error:
            self.search.failed(link, failure := link.error_of(error, "Watch"))
            is_useless = isinstance(failure, BrokerNotReady)
        except (ValueError, TypeError, DecodeError, InvalidRequest) as error:  # other brokers may be fine
            self.search.tried[address] = f"invalid metadata: {error}"
            _log.warning("%s sent invalid metadata: %s", address, error)
        finally:
            self.address = None
            call.cancel()
        if is_useless:
            await self._leave_broker(self._link(address))  # by now, `link` may be that of one member
        return heard

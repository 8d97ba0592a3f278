"""One gateway for each caller's token, so that the cluster knows who calls. Without tokens there is one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from types import TracebackType
from typing import Final, Self

from millpond.errors import InvalidConfig, MillpondError, Unauthenticated
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.shared.cluster import Cluster

GATEWAYS_MAX: Final = 100
"""Each has connections to all brokers. Tokens that are not known yet do not count: with one that was made up,
nobody can displace a caller."""
OPENING_MAX: Final = 16
"""How many new tokens are checked with the cluster at once. This also limits a client that guesses tokens."""
IDLE_SECONDS: Final = 300.0
"""The connections of a token are closed after this long without a request."""
REFUSED_MAX: Final = 1000
REFUSED_SECONDS: Final = 5.0
"""How long a token stays refused without asking again. It may be new, and known a moment later."""
POLL_SECONDS: Final = 10.0


class _Place(AbstractContextManager[Gateway]):
    """The gateway of one token. Each request enters it."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway: Final = gateway
        self.requests = 0
        self.used_at = 0.0
        self.refused_until = 0.0
        self.ended: Final = asyncio.Event()

    def __enter__(self) -> Gateway:
        self.requests += 1
        return self.gateway

    def __exit__(self, *_: object) -> None:
        self.requests -= 1
        self.used_at = asyncio.get_running_loop().time()

    @property
    def is_busy(self) -> bool:
        return self.requests > 0 or self.gateway.is_busy


class Gateways:
    """Enter it with `async with`. `connect` makes the connection for a token, or for callers without one."""

    def __init__(self, connect: Callable[[str | None], Cluster]) -> None:
        self._connect = connect
        self._places: dict[str | None, _Place] = {}
        """The one that was used last is at the end."""
        self._refused: dict[str | None, _Place] = {}
        """They have no connection any more, and know only why."""
        self._tasks = asyncio.TaskGroup()
        self._stopping = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._tasks.__aenter__()
        self._tasks.create_task(self._watch(), name="gateways-idle")
        self._place(None)  # so that it is connected when the first request comes
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
        for place in self._places.values():
            place.ended.set()
        await self._tasks.__aexit__(kind, error, trace)

    def stop(self) -> None:
        """Whatever waits for messages ends now."""
        self._stopping.set()
        for place in self._places.values():
            place.gateway.cluster.stopping.set()

    def of(self, token: str | None) -> AbstractContextManager[Gateway]:
        """The gateway for one request of a caller with this token. It raises why the cluster refuses it."""
        return self._place(token)

    def _place(self, token: str | None) -> _Place:
        refused = self._refused.get(token)
        if refused is not None:
            if asyncio.get_running_loop().time() < refused.refused_until:
                return refused
            del self._refused[token]
        place = self._places.pop(token, None)
        if place is None:
            opening = sum(each.gateway.cluster.is_opening for each in self._places.values())
            if token is not None and opening >= OPENING_MAX:
                raise Refusal(503, "TOO_BUSY", "too many new tokens arrived at the same time")
            try:
                place = _Place(Gateway(self._connect(token)))
            except InvalidConfig as error:
                raise Unauthenticated(reason=error.reason) from None
            place.gateway.cluster.on_decided = partial(self._decided, token, place)
            self._tasks.create_task(self._keep(place), name="gateway")
        self._places[token] = place
        return place

    def _decided(self, token: str | None, place: _Place, is_known: bool) -> None:
        if self._places.get(token) is not place:
            return
        open_places = sum(not each.gateway.cluster.is_opening for each in self._places.values())
        if is_known and (open_places <= GATEWAYS_MAX or self._end_idle(0.0, 1)):
            return
        del self._places[token]
        place.ended.set()
        if not is_known:
            if len(self._refused) >= REFUSED_MAX:
                del self._refused[next(iter(self._refused))]
            place.refused_until = asyncio.get_running_loop().time() + REFUSED_SECONDS
            self._refused[token] = place

    async def _keep(self, place: _Place) -> None:
        """Keep the connection of a gateway until that has ended."""
        with suppress(MillpondError):  # every sender has already been told the outcome
            async with place.gateway.cluster as cluster:
                cluster.tasks.create_task(place.gateway.members.watch(), name="gateway-members")
                await place.ended.wait()

    def _end_idle(self, idle_s: float, count: int) -> int:
        """End gateways that have been unused for `idle_s`, and return how many."""
        latest = asyncio.get_running_loop().time() - idle_s
        ended = 0
        for token, place in list(self._places.items()):
            if token is not None and ended < count and 0 < place.used_at <= latest and not place.is_busy:
                del self._places[token]
                place.ended.set()
                ended += 1
        return ended

    async def _watch(self) -> None:
        while not self._stopping.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS):
                    await self._stopping.wait()
            self._end_idle(IDLE_SECONDS, GATEWAYS_MAX)

"""One connection to the cluster for each credential that clients show, so that it knows who calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Final, NamedTuple, Self

from millpond.errors import BrokerNotReady, ClientClosed, InvalidConfig, MillpondError, Unauthenticated
from millpond.gateways import ScramExchange
from millpond_gateway.shared.cluster import Cluster

CLUSTERS_MAX: Final = 100
"""Each has connections to all brokers."""
OPENING_MAX: Final = 16
"""How many new credentials are tried at once. This also limits a client that guesses credentials."""
IDLE_SECONDS: Final = 300.0
"""The connections of a credential are closed after this long without a client."""


class Credential(NamedTuple):
    """What a client shows of itself. Without any, it has the rights of the gateway."""

    token: str | None = None
    user: tuple[str, str] | None = None


class _Place:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster: Final = cluster
        self.users = 0
        self.used_at = asyncio.get_running_loop().time()
        self.is_refused = False
        self.ended: Final = asyncio.Event()


class Clusters:
    """Enter it with `async with`. `connect` makes the connection for a credential. `sign_in` lets a client
    prove a password that stays there.
    """

    def __init__(
        self, connect: Callable[[Credential], Cluster], sign_in: Callable[[], ScramExchange]
    ) -> None:
        self._connect = connect
        self.sign_in: Final = sign_in
        self._places: dict[Credential, _Place] = {}
        self._tasks = asyncio.TaskGroup()
        self._is_stopping = False
        self.refuses_strangers = False
        """Whether the cluster lets nobody in who shows nothing, as far as is known."""

    async def __aenter__(self) -> Self:
        await self._tasks.__aenter__()
        self._watching = self._tasks.create_task(self._watch(), name="kafka-idle")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
        await self._tasks.__aexit__(kind, error, trace)

    def stop(self) -> None:
        """Close all connections."""
        self._is_stopping = True
        self._watching.cancel()
        for place in self._places.values():
            place.cluster.stopping.set()
            place.ended.set()

    @contextmanager
    def of(self, credential: Credential) -> Iterator[Cluster]:
        """The connection of a credential, for as long as a client uses it. It opens in the background; its
        own calls tell if the cluster is not reached, or refuses the credential.

        Raises Unauthenticated for what cannot be a credential, and BrokerNotReady for too many of them.
        """
        place = self._place(credential)
        place.users += 1
        try:
            yield place.cluster
        finally:
            place.users -= 1
            place.used_at = asyncio.get_running_loop().time()

    def _place(self, credential: Credential) -> _Place:
        if self._is_stopping:
            raise ClientClosed(what="gateway")
        place = self._places.get(credential)
        if place is None:
            opening = sum(each.cluster.is_opening for each in self._places.values())
            if credential != Credential() and (opening >= OPENING_MAX or len(self._places) > CLUSTERS_MAX):
                raise BrokerNotReady(reason="too many credentials are in use at this gateway")
            try:
                place = _Place(self._connect(credential))
            except InvalidConfig as error:
                raise Unauthenticated(reason=error.reason) from None
            self._places[credential] = place
            self._tasks.create_task(self._keep(credential, place), name="kafka-cluster")
        return place

    async def _keep(self, credential: Credential, place: _Place) -> None:
        """Keep a connection until it has ended. One that was refused is tried again by the next client."""

        def decided(is_known: bool) -> None:
            if credential == Credential():
                self.refuses_strangers = not is_known
            if not is_known:
                self._places.pop(credential, None)
                place.ended.set()

        place.cluster.on_decided = decided
        with suppress(MillpondError):  # every sender has already been told the outcome
            async with place.cluster:
                await place.ended.wait()

    async def _watch(self) -> None:
        """End connections that nobody uses."""
        while True:
            await asyncio.sleep(IDLE_SECONDS / 10)
            oldest = asyncio.get_running_loop().time() - IDLE_SECONDS
            for credential, place in list(self._places.items()):
                if credential != Credential() and not place.users and place.used_at < oldest:
                    del self._places[credential]
                    place.ended.set()

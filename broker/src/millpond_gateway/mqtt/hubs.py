"""One hub for each credential that clients show, so that the cluster knows who calls."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Final, NamedTuple, Self

from millpond.errors import BrokerNotReady, ClientClosed, InvalidConfig, MillpondError, Unauthenticated
from millpond_gateway.mqtt.errors import may_pass
from millpond_gateway.mqtt.hub import Hub
from millpond_gateway.mqtt.packets import Connect
from millpond_gateway.mqtt.queue_port import Queues
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.tasks import Background

HUBS_MAX: Final = 100
"""Each has connections to all brokers."""
OPENING_MAX: Final = 16
"""How many new credentials are tried at once. This also limits a client that guesses credentials."""
IDLE_SECONDS: Final = 300.0
"""The connections of a credential are closed after this long without a client."""
FIRST_SECONDS: Final = 5.0
OPEN_SECONDS: Final = 8.0
"""How long a client waits for its hub."""
AGAIN_SECONDS: Final = 1.0
REFUSED_MAX: Final = 1000
REFUSED_SECONDS: Final = 5.0
"""How long a credential stays refused without asking again."""
PACKET_BYTES_MAX: Final = 1 << 20
TOKENS: Final = "mpt_"
"""What the tokens of all clusters begin with."""

_log: Final = logging.getLogger("millpond")


class Credential(NamedTuple):
    """What a client shows of itself. Without any, it has the rights of the gateway."""

    token: str | None = None
    user: tuple[str, str] | None = None


@dataclass(frozen=True, kw_only=True)
class Options:
    """What holds for all clients of a gateway."""

    keep_alive_s_max: int = 60
    """Clients of version 5 that ask for more get this. So a connection that is broken is soon known to be."""
    packet_bytes_max: int = PACKET_BYTES_MAX - 4096
    """The largest packet that is taken. Its message has to fit into a record."""
    refused_filters: Collection[str] = ()
    """Filters that nobody may subscribe to."""
    creates_queues: bool = True
    """Whether `$queue/…` makes a queue when it is first used."""
    is_on_demand: bool = False
    """Whether nothing is made in the cluster before the first client comes."""


def credential_of(connect: Connect) -> Credential:
    """A token is a password, whatever the name beside it. Raises Unauthenticated."""
    if connect.password is None and connect.user_name is None:
        return Credential()
    try:
        password = (connect.password or b"").decode()
    except UnicodeDecodeError:
        raise Unauthenticated(reason="the password is not UTF-8") from None
    if password.startswith(TOKENS):
        return Credential(token=password)
    return Credential(user=(connect.user_name or "", password))


class _Place:
    """Where a hub is, or will be."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.hub: Hub | None = None
        self.opened: asyncio.Future[Hub] = self._loop.create_future()
        self.used_at = self._loop.time()
        self.is_waiting = False
        """Whether the log says that the cluster is not there."""
        self.task: asyncio.Task[None] | None = None

    @property
    def is_open(self) -> bool:
        """Whether clients can come."""
        return self.opened.done() and self.opened.exception() is None

    def open(self) -> None:
        """They can."""
        assert self.hub is not None, "it runs"
        self.opened.set_result(self.hub)
        self.is_waiting = False

    def refuse(self, error: MillpondError) -> None:
        """The cluster does not let this caller in."""
        if not self.opened.done():
            self.opened.set_exception(error)
            self.opened.exception()  # whether anybody has asked or not

    def close(self) -> None:
        """The hub has ended. There will be another one."""
        self.hub = None
        if self.opened.done():
            self.opened = self._loop.create_future()

    def stop(self) -> None:
        """End it."""
        if self.hub is not None:
            self.hub.stop()
        elif self.task is not None:
            self.task.cancel()


class Hubs:
    """Enter it with `async with`. `connect` makes the connection to the cluster for a credential, `queues`
    what serves work queues there.
    """

    def __init__(
        self,
        connect: Callable[[Credential], Cluster],
        queues: Callable[[Cluster], AbstractAsyncContextManager[Queues]],
        options: Options,
    ) -> None:
        self._connect = connect
        self._queues = queues
        self.options: Final = options
        self._places: dict[Credential, _Place] = {}
        self._refused: dict[Credential, tuple[float, MillpondError]] = {}
        """Until when, and why."""
        self.background: Final = Background()
        self.is_stopping = False

    async def __aenter__(self) -> Self:
        await self.background.__aenter__()
        self._watching = self.background.start(self._watch(), "mqtt-idle")
        if not self.options.is_on_demand:
            # So that it is open when the first client comes, unless the cluster is not there.
            with suppress(MillpondError, TimeoutError):
                async with asyncio.timeout(FIRST_SECONDS):
                    await asyncio.shield(self._place(Credential()).opened)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
        await self.background.__aexit__(kind, error, trace)

    def stop(self) -> None:
        """End all connections."""
        self.is_stopping = True
        self._watching.cancel()
        for place in self._places.values():
            place.stop()

    async def of(self, connect: Connect) -> Hub:
        """The hub for a client. Raises MillpondError if the cluster does not let it in or is not reached."""
        place = self._place(credential_of(connect))
        place.used_at = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(OPEN_SECONDS):
                return await asyncio.shield(place.opened)
        except TimeoutError:
            raise BrokerNotReady(reason="the gateway has no connection to the cluster") from None

    def _place(self, credential: Credential) -> _Place:
        if self.is_stopping:
            raise ClientClosed(what="gateway")
        until, reason = self._refused.get(credential, (0.0, None))
        if reason is not None:
            if asyncio.get_running_loop().time() < until:
                raise type(reason)(**reason.facts())
            del self._refused[credential]
        place = self._places.get(credential)
        if place is None:
            opening = sum(not each.opened.done() for each in self._places.values())
            if credential != Credential() and (opening >= OPENING_MAX or len(self._places) > HUBS_MAX):
                raise BrokerNotReady(reason="too many credentials are in use at this gateway")
            place = self._places[credential] = _Place()
            place.task = self.background.start(self._keep(credential, place), "mqtt-hub")
        return place

    async def _keep(self, credential: Credential, place: _Place) -> None:
        """Run a hub, and another one if that fails for a reason that may pass."""
        try:
            while not self.is_stopping:
                try:
                    await self._run(credential, place)
                    break
                except (MillpondError, ExceptionGroup) as error:
                    reason = _first(error)
                    if not isinstance(reason, MillpondError):
                        _log.exception("the MQTT gateway failed, and is restarting")
                    elif not may_pass(reason):
                        place.refuse(reason)
                        if len(self._refused) >= REFUSED_MAX:
                            del self._refused[next(iter(self._refused))]
                        self._refused[credential] = (
                            asyncio.get_running_loop().time() + REFUSED_SECONDS,
                            reason,
                        )
                        return
                    elif place.is_open or not place.is_waiting:
                        _log.warning("MQTT clients are waiting for the cluster: %s", reason)
                        place.is_waiting = True
                    place.close()
                    await asyncio.sleep(AGAIN_SECONDS)
        finally:
            self._places.pop(credential, None)

    async def _run(self, credential: Credential, place: _Place) -> None:
        try:
            cluster = self._connect(credential)
        except InvalidConfig as error:
            raise Unauthenticated(reason=error.reason) from None
        async with cluster:
            await cluster.client()
            async with self._queues(cluster) as queues:
                place.hub = Hub(cluster, queues, self.background, self.options.refused_filters)
                await place.hub.run(place.open)

    async def _watch(self) -> None:
        """End hubs that nobody uses."""
        while True:
            await asyncio.sleep(IDLE_SECONDS / 10)
            now = asyncio.get_running_loop().time()
            for credential, place in self._places.items():
                if place.hub is not None and place.hub.is_busy:
                    place.used_at = now
                elif credential != Credential() and now > place.used_at + IDLE_SECONDS:
                    place.stop()


def _first(error: BaseException) -> BaseException:
    """The first error of a group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error

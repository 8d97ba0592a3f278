"""A gateway's connection to the cluster: one client and one producer, opened in the background."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from types import TracebackType
from typing import Final, Self

import millpond
from millpond.errors import ClientClosed, ClusterUnavailable, MillpondError, Unauthenticated

CONNECT_SECONDS: Final = 5.0
"""How long one attempt to connect may take."""
OPEN_SECONDS: Final = 2.0
"""How long a request waits for the first connection."""
AGAIN_SECONDS: Final = 0.5


def _nothing(_: bool) -> None:
    return


class Cluster:
    """Enter it with `async with`. It connects in the background, so that a gateway can start first.

    With a `token`, or a `user` with a password, brokers know whose calls these are.
    """

    def __init__(
        self,
        bootstrap: str | None,
        delivery_s: float,
        token: str | None = None,
        user: tuple[str, str] | None = None,
    ) -> None:
        """Raises InvalidConfig for what is neither a token nor a user name."""
        millpond.connect(bootstrap, token=token, user=user)  # only looks at the arguments
        self._bootstrap = bootstrap
        self._token = token
        self._user = user
        self._delivery_s = delivery_s
        self._stack = AsyncExitStack()
        self._client: millpond.Client | None = None
        self._producer: millpond.Producer[bytes, bytes] | None = None
        self._trouble: MillpondError = ClusterUnavailable(tried={bootstrap or "": "not yet connected"})
        self._is_refused = False
        self._is_open = asyncio.Event()
        self.stopping: Final = asyncio.Event()
        """Set when the gateway stops. Whatever waits for messages ends then."""
        self.on_decided: Callable[[bool], None] = _nothing
        """Called once, with whether the cluster lets the caller in."""

    async def __aenter__(self) -> Self:
        self.tasks = await self._stack.enter_async_context(asyncio.TaskGroup())
        """For work in the background, which ends when the gateway is `stopping`."""
        self._connecting = self.tasks.create_task(self._connect(), name="gateway-connect")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stopping.set()
        self._connecting.cancel()
        self._is_open.set()
        try:
            if self._client is not None:
                await self._client.close()
        finally:
            await self._stack.aclose()

    async def _connect(self) -> None:
        while True:
            client = millpond.connect(
                self._bootstrap,
                client_id="millpond-gateway",
                timeout=CONNECT_SECONDS,
                token=self._token,
                user=self._user,
            )
            try:
                await client
                self._producer = await client.producer(delivery_timeout=self._delivery_s)
            except Unauthenticated as error:
                await client.close()
                self._refused(error)
                return
            except MillpondError as error:
                self._trouble = error
                await client.close()
                await asyncio.sleep(AGAIN_SECONDS)
            else:
                self._client = client
                self._is_open.set()
                self.on_decided(True)
                return

    def _refused(self, error: Unauthenticated) -> None:
        """It stays closed, and tells why."""
        self._trouble = error
        self._is_refused = True
        self._is_open.set()
        self.on_decided(False)

    @property
    def is_opening(self) -> bool:
        """Whether it is not known yet if the cluster lets the caller in."""
        return not self._is_open.is_set()

    async def client(self) -> millpond.Client:
        """The client. Raises why there is none yet."""
        if self._client is None:
            await self._opened()
        assert self._client is not None, "it is open"
        return self._client

    async def producer(self) -> millpond.Producer[bytes, bytes]:
        """The producer that all requests share. Raises why there is none yet."""
        if self._producer is None:
            await self._opened()
        assert self._producer is not None, "it is open"
        return self._producer

    async def _opened(self) -> None:
        if not self.stopping.is_set():
            try:
                async with asyncio.timeout(OPEN_SECONDS):
                    await self._is_open.wait()
            except TimeoutError:
                raise self._trouble from None
        if self._client is None:
            if not self._is_refused:
                raise ClientClosed(what="gateway")
            raise type(self._trouble)(**self._trouble.facts())

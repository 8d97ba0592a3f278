"""The state that HTTP operations work with. Each credential has its own `Gateway`.

So brokers check each caller's own rights, and no caller reaches the consumers of another. `app` and
`routes.schemas` take the caller's `Gateway` from the pool `Gateways`, and handlers get it as their first
argument.

Credentials that the cluster refuses, other than millpond's tokens, may be meant for a proxy in front. The
caller is then anonymous, if the cluster allows that. A wrong millpond token is never ignored. No caller gets
the gateway's own credential.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from starlette.requests import Request

from millpond.admin import Admin
from millpond.converter import JsonConverter
from millpond.errors import BrokerNotReady, Unauthenticated
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.events import LIFETIME_KEY
from millpond_gateway.http.members import Members
from millpond_gateway.http.origin_checks import Callers, jwt_of
from millpond_gateway.http.readers import OPEN_MAX, Readers
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import ANONYMOUS, Credential
from millpond_gateway.shared.jwts import Jwts
from millpond_gateway.shared.pool import PROVEN_MAX, Admit, Pool


class Gateway:
    """One credential's connection to the cluster, and the consumers that are kept between its requests."""

    def __init__(self, cluster: Cluster, reads_max: int = OPEN_MAX) -> None:
        self.cluster: Final = cluster
        self.readers: Final = Readers(cluster, reads_max)
        self.members: Final = Members(cluster)
        self._converter: JsonConverter | None = None

    async def admin(self) -> Admin:
        """Return the admin client. Waits and raises as `Cluster.client` does."""
        return (await self.cluster.client()).admin

    async def converter(self) -> JsonConverter:
        """Return the converter for values with schemas. Waits and raises as `Cluster.client` does."""
        if self._converter is None:
            self._converter = JsonConverter(await self.cluster.client())
        return self._converter

    @property
    def is_busy(self) -> bool:
        """Whether any client is reading or is a member of a group."""
        return bool(self.readers.open or self.members.count)

    async def run(self, admit: Admit) -> None:
        """Keep the connection open and expire silent members, until `stop` or until the credential is
        refused.
        """
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.members.expire_silent(), name="gateway-members")
            await self.cluster.run(admit, self.members.close)

    def stop(self) -> None:
        """Close the connection."""
        self.cluster.stop()


class Gateways(Pool[Gateway]):
    """The pool of an HTTP port: one `Gateway` for each credential."""

    def __init__(self, connect: Callable[[Credential], Gateway], proven_max: int = PROVEN_MAX) -> None:
        super().__init__(connect, proven_max)
        self._jwts = Jwts(connect(ANONYMOUS).cluster.bootstrap)

    def of(self, credential: Credential) -> AbstractContextManager[Gateway]:
        """Return a credential's gateway, to be entered for one request. Raises Refusal and the errors of
        `Pool.use`.
        """
        try:
            return self.use(credential)
        except BrokerNotReady:
            raise Refusal(503, "TOO_BUSY", "too many new credentials arrived at the same time") from None

    async def of_caller(self, callers: Callers, request: Request) -> AbstractContextManager[Gateway]:
        """Return the gateway for a request's credential, as `of` does.

        A name and password that the cluster refuses may be meant for a proxy. Such a caller is anonymous, if
        the cluster allows that.
        """
        if (jwt := jwt_of(request)) is not None and (accepted := await self._jwts.accept(jwt)) is not None:
            request.scope[LIFETIME_KEY] = asyncio.get_running_loop().time() + accepted.left_s
            return self.of(accepted.credential)
        credential = callers.credential_of(request)
        if credential == ANONYMOUS and self.refuses_anonymous and "authorization" in request.headers:
            try:
                with self.of(credential) as gateway:
                    await gateway.cluster.client()
            except Unauthenticated as error:
                ignored = "the Authorization header has no token of this cluster, nor a JWT of its issuers"
                raise Unauthenticated(reason=f"{error.reason}; {ignored}") from None
        if credential.user is not None and not self.refuses_anonymous:
            try:
                with self.of(credential) as gateway:
                    await gateway.cluster.client()
            except Unauthenticated:
                credential = ANONYMOUS
        return self.of(credential)

    def drain(self) -> None:
        """End long polls and streams. Connections stay open, so that other requests can finish."""
        for gateway in self:
            gateway.cluster.stopping.set()

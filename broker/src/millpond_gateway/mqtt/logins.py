"""Asks the brokers who a session pool's clients are, and keeps the rights of clients and pool up to date.

A *login* is a principal with its rights, as a broker reports them. `rights` applies a login. `session_pool`
owns one `Logins`, and `session_pools` asks it about each client with a credential.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

import millpond
from millpond.errors import BrokerNotReady, InvalidConfig, MillpondError, Unauthenticated
from millpond.gateways import TICKETS_MAX, Login, check_logins, view_of
from millpond_gateway.mqtt.connection import Connection
from millpond_gateway.mqtt.errors import is_transient
from millpond_gateway.mqtt.rights import UNRESTRICTED
from millpond_gateway.mqtt.sessions.table import now_ms
from millpond_gateway.shared.credential import Credential

CHECKS_MAX: Final = 48
"""How many credentials are checked at once. A broker accepts 64 concurrent checks from one address."""
TURN_SECONDS: Final = 5.0
"""How long a client waits for its turn to be checked. When many clients connect at once, those that get a
turn must have enough time left to finish connecting.
"""
POLL_SECONDS: Final = 0.5
"""How often the version of the cluster's metadata is checked for a change. That needs no call to a broker."""
ASK_SECONDS: Final = 5.0
"""How often brokers are asked even without new metadata, since the pool's own token may have expired."""

_log: Final = logging.getLogger("millpond")


class Logins:
    """The logins of one pool's clients. `own` is the login of the pool's own connection to the cluster."""

    def __init__(self, client: millpond.Client) -> None:
        self._client = client
        self._checking = asyncio.Semaphore(CHECKS_MAX)
        self.own = UNRESTRICTED
        self._changed_version = 0
        """Logins from a version of the metadata below this one may be outdated."""

    async def open(self) -> None:
        """Ask for the pool's own rights."""
        self.own = (await check_logins(self._client)).own

    async def check(self, credential: Credential) -> Login:
        """Return a client's login. Raises Unauthenticated, and BrokerNotReady while too many clients wait for
        their check.
        """
        try:
            async with asyncio.timeout(TURN_SECONDS):
                await self._checking.acquire()
        except TimeoutError:
            raise BrokerNotReady(reason="too many clients are signing in") from None
        try:
            found = await check_logins(self._client, token=credential.token, user=credential.user)
        except InvalidConfig as error:
            raise Unauthenticated(reason=error.reason) from None
        finally:
            self._checking.release()
        (login,) = found.logins
        if login.refusal:
            raise Unauthenticated(reason=login.refusal)
        return login

    async def follow(self, clients: Callable[[], Iterable[Connection]]) -> None:
        """Apply changed credentials and rules to clients, until cancelled. While no broker answers, clients
        keep their rights. Raises MillpondError if the pool's own rights change, so that the pool is
        restarted.
        """
        loop = asyncio.get_running_loop()
        version = -1
        asked_at = 0.0
        while True:
            await asyncio.sleep(POLL_SECONDS)
            own = self.own
            seen = view_of(self._client).version
            try:
                if seen > version or loop.time() > asked_at + ASK_SECONDS:
                    own, _, self._changed_version = await check_logins(self._client)
                    version, asked_at = seen, loop.time()
                await self._check_again(clients())
            except MillpondError as error:
                if not is_transient(error):
                    raise
                _log.debug("the rights of MQTT clients cannot be checked for now: %s", error)
            if _rights_of(own) != _rights_of(self.own):
                raise BrokerNotReady(reason="the rights of the connection to the cluster have changed")

    async def _check_again(self, clients: Iterable[Connection]) -> None:
        """Ask the brokers again about each login that is outdated or has expired, and apply the answers."""
        at_ms = now_ms()
        outdated = [each for each in clients if each.login.ticket and self._is_outdated(each.login, at_ms)]
        for at in range(0, len(outdated), TICKETS_MAX):
            some = outdated[at : at + TICKETS_MAX]
            found = await check_logins(self._client, tickets=[each.login.ticket for each in some])
            for client, login in zip(some, found.logins, strict=True):
                client.change_login(login)

    def _is_outdated(self, login: Login, at_ms: int) -> bool:
        has_expired = login.expires_ms is not None and login.expires_ms <= at_ms
        return has_expired or login.version < self._changed_version


def _rights_of(login: Login) -> tuple[bool, tuple[str, ...]]:
    return login.is_unrestricted, login.allowed

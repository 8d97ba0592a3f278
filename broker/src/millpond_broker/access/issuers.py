"""Adds and removes issuers, and keeps their keys in the metadata (rule A2).

`rpc.access` makes the changes, and `broker` runs `KeyFetcher`.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final

from millpond.wire.errors import InvalidRequest, MillpondError
from millpond_broker.access import providers
from millpond_broker.access.jwts import HasMetadata
from millpond_broker.cluster.controller import Controller
from millpond_broker.core.access.credentials import Issuer, IssuerSettings
from millpond_broker.core.access.issuers import check_settings
from millpond_broker.core.metadata.commands import RemoveIssuer, SetIssuer, StoreKeys
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.system import Clock
from millpond_broker.ticks import next_tick

_log: Final = logging.getLogger(__name__)

REFRESH_MS: Final = 3_600_000
RETRY_SECONDS: Final = 60.0
FIRST_RETRY_SECONDS: Final = 5.0
"""The pause after a failure while an issuer has no keys at all, so that nobody can sign in."""
POLL_SECONDS: Final = 0.25


async def set_issuer(
    broker: HasMetadata, settings: IssuerSettings, now_ms: int, *, replace: bool, check: bool
) -> int:
    """Store an issuer, and return the metadata version. See `admin.add_issuer`."""
    image = broker.metadata()
    check_settings(settings, image.access.issuers)
    known = image.access.issuers.get(settings.name)
    if known is not None and known.settings != settings and not replace:
        raise InvalidRequest(reason=f"issuer {settings.name!r} exists with other settings; give --replace")
    try:
        provider = await providers.fetch(settings, now_ms) if check else None
    except providers.ProviderFailed as error:
        raise InvalidRequest(reason=f"the issuer's keys cannot be fetched: {error}") from None
    return await broker.change(SetIssuer(settings, provider))


async def remove_issuer(broker: HasMetadata, name: str) -> int:
    """Remove an issuer, and return the metadata version. Raises InvalidRequest."""
    if name not in broker.metadata().access.issuers:
        raise InvalidRequest(reason=f"there is no issuer {name!r}")
    return await broker.change(RemoveIssuer(name))


class KeyFetcher:
    """Fetches the keys of all issuers while this broker is the controller."""

    def __init__(self, metadata: Metadata, clock: Clock, controller: Controller) -> None:
        self._metadata = metadata
        self._clock = clock
        self._controller = controller
        self._busy: set[IssuerSettings] = set()
        """The issuers that are being fetched, or pause after a failure."""

    async def run(self) -> None:
        """Fetch what is due, until cancelled. No provider waits for another."""
        async with asyncio.TaskGroup() as fetches:
            while True:
                image = await self._metadata.wait(lambda image: bool(image.access.issuers))
                for issuer in image.access.issuers.values():
                    if self._controller.is_controller and self._is_due(issuer):
                        self._busy.add(issuer.settings)
                        fetches.create_task(self._fetch(issuer))
                await next_tick(POLL_SECONDS)

    def _is_due(self, issuer: Issuer) -> bool:
        if issuer.settings in self._busy:
            return False
        if issuer.provider is None or issuer.is_requested or issuer.error:
            return True
        return abs(self._clock.now_ms() - issuer.provider.fetched_ms) >= REFRESH_MS

    async def _fetch(self, issuer: Issuer) -> None:
        settings = issuer.settings
        try:
            result = StoreKeys(settings, await providers.fetch(settings, self._clock.now_ms()))
            await self._metadata.propose(result)
        except providers.ProviderFailed as error:
            if issuer.is_requested or str(error) != issuer.error:
                event(_log, logging.WARNING, "issuer_not_reached", issuer=settings.name, reason=str(error))
                with suppress(MillpondError):  # the next failure is stored instead
                    await self._metadata.propose(StoreKeys(settings, error=str(error)))
            await asyncio.sleep(RETRY_SECONDS if issuer.provider else FIRST_RETRY_SECONDS)
        except MillpondError:  # the metadata cannot be changed now
            await asyncio.sleep(FIRST_RETRY_SECONDS)
        finally:
            self._busy.discard(settings)

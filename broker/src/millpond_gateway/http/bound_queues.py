"""Reads from the MQTT gateways' catalog which queues bind ordinary MQTT topics, for `attention`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import msgspec

from millpond.admin.activity import Figures
from millpond.client import Client
from millpond.errors import MillpondError
from millpond_gateway.shared.queue_settings import MQTT_CATALOG

SECONDS_MAX: Final = 2.0
"""How long reading the catalog may delay the other findings."""


class _Settings(msgspec.Struct):
    binds: list[str] = []
    depth: int | None = None


async def bound_queue_depths(client: Client, figures: Figures) -> dict[str, int | None]:
    """Return the depth of each bound queue by its topic; nothing if the caller cannot read the catalog."""
    depths: dict[str, int | None] = {}
    if not any(topic.name == MQTT_CATALOG and topic.messages for topic in figures.topics):
        return depths
    with suppress(MillpondError, TimeoutError):
        async with asyncio.timeout(SECONDS_MAX), client.table(MQTT_CATALOG) as catalog:
            for topic, stored in catalog.items():
                with suppress(ValueError):  # no gateway has written this record
                    settings = msgspec.json.decode(stored, type=_Settings)
                    if settings.binds:
                        depths[topic.decode()] = settings.depth
    return depths

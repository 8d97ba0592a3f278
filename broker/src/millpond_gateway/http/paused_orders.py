"""Finds the paused order values of all apps. A queue's statistics lack them: their jobs have no messages."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from millpond.admin.activity import Figures
from millpond.client import Client
from millpond.errors import Forbidden, MillpondError, UnknownTopic
from millpond.tasks import TaskAdmin, app_in
from millpond_gateway.http.attention import ORDERS_MAX, Finding, finding_of_paused_orders

SECONDS_MAX: Final = 3.0
AT_ONCE: Final = 16


async def find_paused_orders(client: Client, figures: Figures) -> tuple[list[Finding], bool]:
    """Return a finding for each app with paused order values, and whether all apps have responded."""
    unknown = {app for topic in figures.topics if (app := app_in(topic.name)) is not None}
    found: list[Finding] = []
    turns = asyncio.Semaphore(AT_ONCE)

    async def search(app: str) -> None:
        with suppress(MillpondError):
            with suppress(Forbidden, UnknownTopic):  # the caller may not read the app, or it was just deleted
                async with turns, TaskAdmin(client, app) as tasks:
                    if paused := await tasks.paused_orders(limit=ORDERS_MAX):
                        found.append(finding_of_paused_orders(app, paused))
            unknown.remove(app)

    with suppress(TimeoutError):
        async with asyncio.timeout(SECONDS_MAX), asyncio.TaskGroup() as group:
            for app in sorted(unknown):
                group.create_task(search(app))
    return found, not unknown

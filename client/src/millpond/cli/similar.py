"""Finds the name that a user probably meant, while the command is still connected.

`hints` adds the name to the error's line.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final

from millpond.cli.hints import remember_meant
from millpond.wire import errors

if TYPE_CHECKING:
    from millpond.client import Client

LIST_SECONDS: Final = 2.0
"""A suggestion is not worth a longer wait."""
_SUBJECT: Final = re.compile(r"there is no subject '(.*)'")


def closest(name: str, names: Iterable[str]) -> str | None:
    """Return the most similar other name, if there is one that is similar enough."""
    by_lower = {each.lower(): each for each in names if each != name}
    close = get_close_matches(name.lower(), by_lower, n=1, cutoff=0.75)
    return by_lower[close[0]] if close else None


@asynccontextmanager
async def suggesting(client: Client) -> AsyncIterator[None]:
    """If the block fails on an unknown name, look for a similar one, which the error's line then offers."""
    try:
        yield
    except Exception as error:  # it may be a group of errors; re-raised
        with suppress(errors.MillpondError):
            if (meant := await _meant(client, error)) is not None:
                remember_meant(meant)
        raise


async def _meant(client: Client, error: BaseException) -> str | None:
    admin = client.admin
    match error:
        case BaseExceptionGroup():
            return await _meant(client, error.exceptions[0])
        case errors.DeliveryFailed():
            return await _meant(client, error.first)
        case errors.UnknownTopic():
            return closest(error.topic, (each.name for each in await admin.list_topics(timeout=LIST_SECONDS)))
        case errors.UnknownGroup():
            groups = [each.group for each in await admin.list_groups(timeout=LIST_SECONDS)]
            groups += [each.group for each in await admin.list_queues(timeout=LIST_SECONDS)]
            return closest(error.group, groups)
        case errors.UnknownSchema() if subject := _SUBJECT.fullmatch(error.reason):
            versions = await admin.list_schemas(timeout=LIST_SECONDS)
            return closest(subject[1], (each.subject for each in versions))
    return None

"""Describes what a trim or a purge has left, each part with the command that removes it."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator
from datetime import datetime
from typing import TYPE_CHECKING, Final, Literal

from millpond.cli.hints import here
from millpond.cli.output import counted, say
from millpond.errors import MillpondError
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.rate_topics import rate_topics_of

if TYPE_CHECKING:
    from millpond.client import Client

SCHEDULED_MAX: Final = 1000
"""Scheduled messages are counted by listing them, so counting stops here."""


async def report(leftovers: AsyncIterator[str]) -> None:
    """Print leftovers on standard error. The deletion has succeeded, so an error here is only a warning."""
    try:
        async for line in leftovers:
            say(here(f"millpond: {line}{{b}}"))
    except MillpondError as error:
        say(f"millpond: could not check what else remains: {error}")


async def after_trim(
    client: Client, topic: str, before: int | datetime | Literal["end"]
) -> AsyncIterator[str]:
    """Yield a line for each related topic with such records, and for scheduled messages."""
    from millpond._core.queue_topics import related_topics  # noqa: PLC0415 - `--help` does not need it

    until = "end" if isinstance(before, int) else before  # an offset means nothing in another topic
    position = until.isoformat() if isinstance(until, datetime) else until
    known = client.connection.view.topics
    names = related_topics(topic, known)
    for root in rate_topics_of(topic, known):
        names += [root, *related_topics(root, known)]
    for name in names:
        starts = await client.admin.list_offsets(name)
        ends = await client.admin.list_offsets(name, at=until)
        if (count := sum(ends.values()) - sum(starts.values())) > 0:
            what = counted(count, "dead letter" if name.endswith(DEAD_LETTERS) else "record")
            yield f"not trimmed: {what} in {name}; to delete: millpond topic trim {name} --before {position}"
    async for scheduled in _scheduled(client, topic):
        yield f"not trimmed: {scheduled}"


async def after_purge(
    client: Client, topic: str, group: str, states: tuple[str, ...], *, is_whole: bool
) -> AsyncIterator[str]:
    """Yield a line for each of these states that has messages, and for scheduled messages. `is_whole`: the
    purge had no filter, so the user may expect an empty topic.
    """
    from millpond._core.queue_topics import dead_letters  # noqa: PLC0415 - `--help` does not need it

    queue = await client.admin.describe_queue(topic, group)
    has_letters = bool(dead_letters(topic, client.connection.view.topics))
    for state in states:
        if state == "dead" and not has_letters:
            continue  # they were counted, but not kept
        if count := getattr(queue, state):
            command = f"millpond queue purge {topic} --group {shlex.quote(group)} --state {state}"
            yield f"not purged: {counted(count, f'{state} message')}; to discard: {command}"
    async for scheduled in _scheduled(client, topic):
        yield f"not purged: {scheduled}"
    if is_whole:
        command = f"millpond topic trim {topic} --before end"
        yield f"purged messages stay in the topic; to delete all its records for every group: {command}"


async def _scheduled(client: Client, topic: str) -> AsyncIterator[str]:
    for name in (topic, *rate_topics_of(topic, client.connection.view.topics)):
        if count := len(await client.admin.list_scheduled(name, limit=SCHEDULED_MAX)):
            what = ("at least " if count == SCHEDULED_MAX else "") + counted(count, "scheduled message")
            yield f"{what}; to cancel for every group: millpond scheduled cancel {name} --all"

"""Describes what a trim or a purge has left, and what a trim takes from queues."""

from __future__ import annotations

import os
import shlex
from collections.abc import AsyncIterator, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Literal

from millpond.cli.hints import here
from millpond.cli.output import counted, say
from millpond.errors import MillpondError
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.rate_topics import rate_topics_of
from millpond.wire.timestamps import milliseconds

if TYPE_CHECKING:
    from millpond.client import Client

SCHEDULED_MAX: Final = 1000
"""Scheduled messages are counted by listing them, so counting stops here."""
COUNT_SECONDS: Final = 5.0
"""How long counting unfinished messages may delay a trim."""


async def report(leftovers: AsyncIterator[str]) -> None:
    """Print leftovers on standard error. The deletion has succeeded, so an error here is only a warning."""
    try:
        async for line in leftovers:
            say(here(f"millpond: {line}"))
    except MillpondError as error:
        say(f"millpond: could not check what else remains: {error}")


async def unfinished_before(client: Client, topic: str, offsets: dict[str, dict[int, int]]) -> list[str]:
    """Describe each queue's unfinished messages before these offsets. An error here is only a warning."""
    from millpond._core.queue_topics import owner_of  # noqa: PLC0415 - `--help` does not need it
    from millpond.wire.records.record import TopicPartition  # noqa: PLC0415 - likewise

    owner = topic if topic.endswith(DEAD_LETTERS) else owner_of(topic, client.connection.view.topics)
    ends = {TopicPartition(name, number): end for name, its in offsets.items() for number, end in its.items()}
    deadline = client.connection.deadline(COUNT_SECONDS)
    lines = []
    try:
        for queue in await client.admin.list_queues(owner, timeout=COUNT_SECONDS):
            count = await client.admin._count_unfinished(queue.group, ends, deadline)  # noqa: SLF001 - no public call counts up to an offset
            if count:
                lines.append(f"{counted(count, 'unfinished message')} of queue {queue.group!r}")
    except MillpondError as error:
        say(f"millpond: could not check for unfinished messages of queues: {error}")
    return lines


async def after_trim(
    client: Client,
    topic: str,
    before: int | datetime | Literal["end"],
    partition: int | None = None,
    *,
    dry_run: bool = False,
) -> AsyncIterator[str]:
    """Yield a line for each related topic with such records, and for scheduled messages.
    A line suggests a command only if that deletes what the user has asked to delete in this topic.
    """
    from millpond._core.queue_topics import related_topics, with_priorities  # noqa: PLC0415 - slow to load
    from millpond._transport.admin.offsets import OffsetQuestion, list_offsets  # noqa: PLC0415 - nor this

    until = "end" if isinstance(before, int) else before  # an offset means nothing in another topic
    suggests = partition is None and not isinstance(before, int) and not dry_run
    position = until.isoformat() if isinstance(until, datetime) else until
    known = client.connection.view.topics
    names = related_topics(topic, known)
    if partition is None and not isinstance(before, int):
        names = [name for name in names if name not in with_priorities(topic, known)]
    for root in rate_topics_of(topic, known):
        names += [root, *related_topics(root, known)]
    timestamp = milliseconds(until) if isinstance(until, datetime) else None
    for name in names:
        deadline = client.connection.deadline(None)
        view = await client.connection.topic(name, deadline)
        questions = [OffsetQuestion(view, number, timestamp) for number in range(len(view.partitions))]
        logs = await list_offsets(client.connection, questions, deadline)
        if (count := sum(log.of_time - log.log_start for log in logs.values())) > 0:
            what = counted(count, "dead letter" if name.endswith(DEAD_LETTERS) else "record")
            advice = f"; to delete: millpond topic trim {name} --before {position}{{b}}" if suggests else ""
            yield f"not trimmed: {what} in {name}{advice}"
    async for scheduled in _scheduled(client, topic, suggests_cancel=suggests and before == "end"):
        yield f"not trimmed: {scheduled}"


async def after_purge(
    client: Client,
    topic: str,
    group: str,
    states: tuple[Any, ...],
    only: Mapping[str, Any],
    *,
    is_whole: bool,
) -> AsyncIterator[str]:
    """Yield a line for each of these states that has messages, and for scheduled messages. Counts and
    commands keep the purge's selectors, `only`. `is_whole`: it had no filter, so the user may expect an empty
    topic.
    """
    from millpond._core.queue_topics import dead_letters  # noqa: PLC0415 - `--help` does not need it

    queue = await client.admin.describe_queue(topic, group)
    has_letters = bool(dead_letters(topic, client.connection.view.topics))
    flags = _flags_of(group=group, **only)
    is_selective = any(value is not None for value in only.values())
    for state in states:
        if state == "dead" and not has_letters:
            continue  # they were counted, but not kept
        count = getattr(queue, state)
        if count and is_selective:
            count = await client.admin.purge(topic, group, state=state, dry_run=True, **only)
        if count:
            command = f"millpond queue purge {topic} {flags} --state {state}"
            yield f"not purged: {counted(count, f'{state} message')}; to discard: {command}{{b}}"
    async for scheduled in _scheduled(client, topic, suggests_cancel=is_whole):
        yield f"not purged: {scheduled}"
    if is_whole:
        command = f"millpond topic trim {topic} --before end"
        yield f"purged messages stay in the topic; to delete all its records for every group: {command}{{b}}"


def _flags_of(keys: list[bytes] | None = None, **options: object) -> str:
    words = []
    for name, value in (*options.items(), *(("key", os.fsdecode(key)) for key in keys or ())):
        if value is not None:
            words += [f"--{name}", value.isoformat() if isinstance(value, datetime) else str(value)]
    return shlex.join(words)


async def _scheduled(client: Client, topic: str, *, suggests_cancel: bool) -> AsyncIterator[str]:
    for name in (topic, *rate_topics_of(topic, client.connection.view.topics)):
        if count := len(await client.admin.list_scheduled(name, limit=SCHEDULED_MAX)):
            what = ("at least " if count == SCHEDULED_MAX else "") + counted(count, "scheduled message")
            if not suggests_cancel:
                yield f"{what}; to list: millpond scheduled list {name}{{b}}"
            else:
                yield f"{what}; to cancel for every group: millpond scheduled cancel {name} --all{{b}}"

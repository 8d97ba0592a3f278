"""Makes room for a restore: deletes topics that exist, but in which nothing can be lost.

Such an *unused* topic never had a record, and no message is scheduled for it. What the workers of an app
declare does not count, since they declare it again. A topic is closed before the last look at it, so nothing
can arrive between that look and its deletion.

The topic is not filled as it is, because its partitions may differ from the snapshot's, and its running
queues would hand out records that the snapshot has as settled.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from millpond._core.queue_topics import owner_of
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.backup import restoring as calls
from millpond._transport.backup.calls import topic_of
from millpond.client import Client
from millpond.tasks._rules.releases import is_declaration_key
from millpond.tasks._rules.ticks import is_key_of_ticks
from millpond.tasks.backends.names import app_in, app_of_queue
from millpond.wire.companions import TO_BE_REPLACED
from millpond.wire.records.record import TopicPartition

LOOKS_MAX: Final = 5
"""How often a topic is checked and closed, if workers declare something in between each time."""
SCHEDULED_MAX: Final = 10_000
"""The most scheduled messages that brokers list."""


def with_companions(client: Client, names: Collection[str]) -> list[str]:
    """Return those of these topics that exist, and the companions that would be deleted with them."""
    known = client.connection.view.topics
    return sorted(name for name in known if name in names or owner_of(name, known) in names)


async def is_unused(client: Client, name: str) -> bool:
    """Whether nothing would be lost with an open topic."""
    return await _ends_if_unused(client, name) is not None


async def close(client: Client, name: str) -> None:
    """Close a topic to all clients, so that it can be replaced."""
    await client.admin.alter_topic(name, config={"restoring": TO_BE_REPLACED})


async def close_if_unused(client: Client, name: str) -> bool:
    """Close a topic to all clients, and return True, if nothing would be lost with it."""
    for _ in range(LOOKS_MAX):
        ends = await _ends_if_unused(client, name)
        if ends is None:
            return False
        await close(client, name)
        # No log ends at -1, so this appends nothing, and only returns the log's bounds.
        closed_ends = {key: (await calls.append(client.connection, key, -1, b"")).log_end for key in ends}
        if closed_ends == ends and not await _has_scheduled_messages(client, name):
            return True
        await reopen(client, [name])
    return False


def is_closed(client: Client, name: str) -> bool:
    """Whether `close_if_unused` has closed a topic, in this run or an interrupted one."""
    return topic_of(client.connection, name).config.get("restoring") == str(TO_BE_REPLACED)


async def reopen(client: Client, names: Iterable[str]) -> None:
    """Open those of these topics that `close_if_unused` has closed."""
    for name in names:
        if is_closed(client, name):
            await client.admin.alter_topic(name, unset=["restoring"])


async def _ends_if_unused(client: Client, name: str) -> dict[TopicPartition, int] | None:
    connection = client.connection
    topic = topic_of(connection, name)
    questions = [OffsetQuestion(topic, number, uncommitted=True) for number in range(len(topic.partitions))]
    logs = await list_offsets(connection, questions, connection.deadline(None))
    ends = {key: log.log_end for key, log in logs.items()}
    if any(ends.values()) and not await _has_only_declarations(client, name):
        return None
    return None if await _has_scheduled_messages(client, name) else ends


async def _has_only_declarations(client: Client, name: str) -> bool:
    """Whether a topic is the state of an app that has no job, and no schedule made at run time."""
    if app_in(name) is None:
        return False
    async with client.consumer(name, stop="end", isolation="uncommitted") as consumer:
        async for record in consumer:
            if not is_declaration_key((record.key or b"").decode(errors="replace")):
                return False
    return True


async def _has_scheduled_messages(client: Client, name: str) -> bool:
    if app_of_queue(name) is None:
        return bool(await client.admin.list_scheduled(name, limit=1))
    messages = await client.admin.list_scheduled(name, limit=SCHEDULED_MAX)
    are_declared = all(each.cron and is_key_of_ticks(each.id) for each in messages)
    return len(messages) == SCHEDULED_MAX or not are_declared

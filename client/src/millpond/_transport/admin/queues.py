"""Calls that read and change the queues of topics and their settings.

The calls about a queue's messages are in `work` and `single_messages`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._transport.admin.metadata import catch_up, wait_for_all_leaders
from millpond._transport.admin.topics import ADMIN
from millpond._transport.connection.connection import Connection
from millpond.v1 import admin_pb2
from millpond.wire.errors import UnknownGroup

REQUEST_KEYS_MAX: Final = 5000
REQUEST_KEY_BYTES_MAX: Final = 256 << 10
"""The limits of one request about paused keys, within those of the brokers."""


class QueueTexts(NamedTuple):
    """A queue and its non-default settings, as strings."""

    topic: str
    group: str
    settings: Mapping[str, str]
    paused_keys: int


class Queues(NamedTuple):
    """All queues, and the default settings for new queues by topic name pattern."""

    queues: list[QueueTexts]
    defaults: Mapping[str, Mapping[str, str]]


async def list_queues(connection: Connection, deadline: Deadline) -> Queues:
    """List the queues of all topics. The answer is not older than the client's view."""
    answer: admin_pb2.ListQueuesResponse = await connection.call_any(
        ADMIN,
        "ListQueues",
        admin_pb2.ListQueuesRequest(),
        deadline,
        accept=lambda answer: answer.version >= connection.view.version,
    )
    defaults = {each.pattern: dict(each.settings) for each in answer.defaults}
    return Queues(list(map(_to_queue_texts, answer.queues)), defaults)


async def alter_queue(
    connection: Connection,
    topic: str,
    group: str,
    deadline: Deadline,
    *,
    config: Mapping[str, str],
    unset: Iterable[str] = (),
    may_create: bool = False,
    fallbacks: Iterable[str] = (),
) -> QueueTexts:
    """Change settings of a queue. They hold at every leader when this returns (rule Q0).

    `may_create`: create the queue if it is missing. `fallbacks`: the keys of `config` that yield to a value
    which was chosen before, as `QueueAdmin.alter_queue` describes.
    """
    request = admin_pb2.AlterQueueRequest(
        topic=topic, group=group, set=config, unset=unset, may_create=may_create, fallbacks=fallbacks
    )
    response = await connection.call_any(ADMIN, "AlterQueue", request, deadline)
    await connection.newer_than(response.version - 1, deadline)
    if request.set or request.unset:
        await wait_for_all_leaders(connection, response.version, deadline)
    return _to_queue_texts(response.queue)


async def change_paused_keys(
    connection: Connection, topic: str, group: str, keys: Iterable[bytes], deadline: Deadline, *, pause: bool
) -> None:
    """Pause or resume keys, in as many requests as they need. That holds at every leader when this returns
    (rule Q0).
    """
    version = 0
    for some in _split_keys(keys):
        request = admin_pb2.ChangePausedKeysRequest(topic=topic, group=group, keys=some, pause=pause)
        version = (await connection.call_any(ADMIN, "ChangePausedKeys", request, deadline)).version
    await wait_for_all_leaders(connection, version, deadline)


async def list_paused_keys(
    connection: Connection,
    topic: str,
    group: str,
    deadline: Deadline,
    *,
    among: Iterable[bytes] | None,
    after: bytes | None,
    limit: int,
) -> list[bytes]:
    """Return the first `limit` paused keys after `after`, from metadata as new as the client's view."""

    async def page(keys: Iterable[bytes], after: bytes | None, limit: int) -> list[bytes]:
        request = admin_pb2.ListPausedKeysRequest(
            topic=topic, group=group, keys=keys, after=after, limit=min(limit, REQUEST_KEYS_MAX)
        )
        response = await connection.call_any(
            ADMIN,
            "ListPausedKeys",
            request,
            deadline,
            accept=lambda it: it.version >= connection.view.version,
        )
        return list(response.keys)

    found: list[bytes] = []
    if among is not None:
        for some in _split_keys(sorted(set(among))):
            if some and len(found) < limit:
                found += await page(some, after, limit - len(found))
        return found
    while len(found) < limit:
        some = await page((), found[-1] if found else after, limit - len(found))
        found += some
        if len(some) < REQUEST_KEYS_MAX:
            break
    return found


def _split_keys(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Divide keys among requests. There is always one, so that a call without keys still checks its queue."""
    some: list[bytes] = []
    size_bytes = 0
    for key in keys:
        if some and (len(some) == REQUEST_KEYS_MAX or size_bytes + len(key) > REQUEST_KEY_BYTES_MAX):
            yield some
            some, size_bytes = [], 0
        some.append(key)
        size_bytes += len(key)
    yield some


async def delete_queue(connection: Connection, topic: str, group: str, deadline: Deadline) -> None:
    """Delete a queue."""
    request = admin_pb2.DeleteQueueRequest(topic=topic, group=group)
    unanswered: list[str] = []
    try:
        response = await connection.call_any(ADMIN, "DeleteQueue", request, deadline, unanswered=unanswered)
        version = response.version
    except UnknownGroup:
        if not unanswered:
            raise
        # An earlier attempt deleted it, and its answer was lost.
        await catch_up(connection, deadline)
        version = connection.view.version
    await wait_for_all_leaders(connection, version, deadline)


async def set_defaults(
    connection: Connection, pattern: str, settings: Mapping[str, str], deadline: Deadline
) -> None:
    """Set the default settings for new queues on topics that match a pattern."""
    defaults = admin_pb2.QueueDefaults(pattern=pattern, settings=settings)
    request = admin_pb2.SetQueueDefaultsRequest(defaults=defaults)
    response = await connection.call_any(ADMIN, "SetQueueDefaults", request, deadline)
    await connection.newer_than(response.version - 1, deadline)


def _to_queue_texts(queue: admin_pb2.Queue) -> QueueTexts:
    return QueueTexts(queue.topic, queue.group, dict(queue.settings), queue.paused_keys)

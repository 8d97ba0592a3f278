"""Routes that list the blocked and the paused keys of a queue."""

from __future__ import annotations

import msgspec

from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation
from millpond_gateway.http.pages import (
    After,
    Next,
    Offsets,
    Rows,
    decode_cursor,
    encode_opaque,
    flatten_offsets,
)
from millpond_gateway.http.routes.queues import BlockedKey, OfGroup, OfKey, blocked_key_of, resolve_queue
from millpond_gateway.http.values import Text, json_of


class PageOfBlocked(OfGroup, kw_only=True, forbid_unknown_fields=True):
    """Which of the queues on a topic, and which part of the list."""

    limit: Rows = 100
    after: After = None


class PageOfPaused(OfKey, kw_only=True, forbid_unknown_fields=True):
    """Which queue, and which part of the list. With a key, only that key if it is paused."""

    limit: Rows = 100
    after: After = None


class BlockedKeys(msgspec.Struct, kw_only=True):
    """Keys whose first message waits for a retry, a delay, a limit or an operator."""

    keys: list[BlockedKey]
    next: Next = None


class PausedKeys(msgspec.Struct, kw_only=True):
    """Paused keys, in byte order."""

    keys: list[Text]
    next: Next = None


async def list_blocked_keys(gateway: Gateway, call: HttpCall) -> BlockedKeys:
    """List the blocked keys of an ordered queue. The queue's description has their total."""
    admin, topic, group = await resolve_queue(gateway, call)
    wanted: PageOfBlocked = call.query
    reached = {} if wanted.after is None else decode_cursor(wanted.after, Offsets)
    found = await admin.blocked_keys(topic, group, limit=wanted.limit, after=flatten_offsets(reached))
    for each in found:  # each partition's are in the order of their offsets
        reached.setdefault(each.partition.topic, {})[each.partition.partition] = each.offset + 1
    is_last = len(found) < wanted.limit
    return BlockedKeys(
        keys=list(map(blocked_key_of, found)), next=None if is_last else encode_opaque(reached)
    )


async def list_paused_keys(gateway: Gateway, call: HttpCall) -> PausedKeys:
    """List the paused keys of a queue. The queue's description has their total."""
    admin, topic, group = await resolve_queue(gateway, call)
    wanted: PageOfPaused = call.query
    after = None if wanted.after is None else decode_cursor(wanted.after, bytes)
    found = await admin.paused_keys(topic, group, keys=wanted.keys, after=after, limit=wanted.limit + 1)
    page = found[: wanted.limit]
    return PausedKeys(keys=list(map(json_of, page)), next=None if page == found else encode_opaque(page[-1]))


_QUEUE = "/v1/queues/{topic}"
OPERATIONS = (
    Operation(
        method="GET",
        path=f"{_QUEUE}/blocked-keys",
        run=list_blocked_keys,
        query=PageOfBlocked,
        answer=BlockedKeys,
    ),
    Operation(
        method="GET",
        path=f"{_QUEUE}/paused-keys",
        run=list_paused_keys,
        query=PageOfPaused,
        answer=PausedKeys,
    ),
)

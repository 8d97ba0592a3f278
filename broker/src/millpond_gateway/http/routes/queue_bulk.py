"""The route that retries or purges all messages of a queue that match a filter.

In an ordered queue, purging a key's first message releases those behind it. So a purge whose filters the
brokers know is one call, which takes effect at one instant. Any other purge scans, and leaves the messages
that block their keys for a last pass.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final, Literal

import msgspec

from millpond.admin import Admin
from millpond.admin.queue_contents import QueueMessage
from millpond.errors import InvalidRequest
from millpond_gateway.http.failures import AffectedFailures, Tally
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, milliseconds_of
from millpond_gateway.http.pages import encode_opaque, flatten_offsets
from millpond_gateway.http.routes.queue_search import MessageChoice, add_failure, matching, walk_of
from millpond_gateway.http.routes.queues import ReorderKeys, State, resolve_queue
from millpond_gateway.http.steps import Counted, Most, Reach

_UNFINISHED: Final[tuple[State, ...]] = ("ready", "leased", "waiting")
_LAST_SCAN: Final = "last."
"""The prefix of a cursor in the last pass of a purge. Other cursors have no dot."""


class MessageBulk(MessageChoice, kw_only=True, forbid_unknown_fields=True):
    """Which messages, and what to do with them. With `dry_run` they are only counted."""

    state: Annotated[
        Literal["ready", "leased", "waiting", "dead", "unfinished"] | None,
        msgspec.Meta(description="By default `dead`, or with an `id` any. `unfinished` is all but `dead`."),
    ] = None
    action: Literal["retry", "purge"] | None = None
    limit: Most = None
    counted: Counted = None
    reorder_keys: ReorderKeys = False
    dry_run: bool = False

    @property
    def needs_scan(self) -> bool:
        """Whether the gateway has to look at each message."""
        return bool(self.text or self.field) or (self.failure, self.id) != (None, None)


async def change_queue(gateway: Gateway, call: HttpCall) -> AffectedFailures:
    """Retry or purge the messages that match, or count them.

    A purge by `state`, `key` and `since` is one step, after which none of its messages is delivered. All else
    takes steps of about a second.
    """
    wanted: MessageBulk = call.query
    if wanted.action is None:
        raise InvalidRequest(reason="parameter 'action' is missing")
    if wanted.action == "retry" and wanted.state not in (None, "dead"):
        raise InvalidRequest(reason="only dead letters are retried")
    admin, topic, group = await resolve_queue(gateway, call)
    with gateway.readers.count_reader():
        # The dead letters that a retry would take are those that a purge would take.
        if not wanted.needs_scan and (wanted.action == "purge" or wanted.dry_run):
            return await _purge_at_once(admin, topic, group, wanted)
        return await _change_in_steps(gateway, admin, topic, group, wanted)


async def _purge_at_once(admin: Admin, topic: str, group: str, wanted: MessageBulk) -> AffectedFailures:
    """Let the brokers purge or count the messages."""
    if wanted.after is not None:
        raise InvalidRequest(reason="parameter 'after' does not apply: this request has only one step")
    state = None if wanted.state == "unfinished" else wanted.state or "dead"
    reach = None if wanted.counted is None else Reach.of(wanted.counted)
    if wanted.dry_run:
        reach = Reach()
        for each in _UNFINISHED if state is None else (state,):
            # The first cursor of a scan has the end of each partition with such messages.
            cursor = (await admin.scan_queue(topic, group, state=each, keys=wanted.keys, each=1)).rest(0)
            for name, spans in ((cursor and cursor.spans) or {}).items():
                for partition, (_, end) in spans.items():
                    reach.extend(name, partition, end)
    purge = partial(
        admin.purge,
        topic,
        group,
        state=state,
        since=milliseconds_of(wanted.since, "since"),
        keys=wanted.keys,
        before=None if reach is None else flatten_offsets(reach.ends),
    )
    limit = wanted.limit
    # The console passes its count as the limit. A purge with a limit lists its messages, maybe millions.
    if limit is not None and reach is not None and not wanted.dry_run and await purge(dry_run=True) <= limit:
        limit = None
    count = await purge(limit=limit, dry_run=wanted.dry_run)
    return AffectedFailures(count=count, scanned=0, counted=encode_opaque(reach) if wanted.dry_run else None)


async def _change_in_steps(
    gateway: Gateway, admin: Admin, topic: str, group: str, wanted: MessageBulk
) -> AffectedFailures:
    """Take the next steps of a scan, and change or count what matches."""
    state = wanted.state
    if state == "unfinished":
        raise InvalidRequest(reason="the state 'unfinished' can be combined only with 'key' and 'since'")
    is_purge = wanted.action == "purge"
    is_last_pass = (wanted.after or "").startswith(_LAST_SCAN)
    if wanted.after is not None and is_last_pass:
        wanted = msgspec.structs.replace(wanted, after=wanted.after.removeprefix(_LAST_SCAN) or None)
    may_release = is_purge and wanted.state == "waiting" and wanted.id is None and not wanted.dry_run
    spares_first = (
        may_release and not is_last_pass and (await admin.describe_queue(topic, group)).order != "none"
    )
    state = state or (None if is_purge and wanted.id is not None else "dead")
    # Workers start on each page as soon as it is redriven, so the order of the pages is that of the runs.
    walk = walk_of(admin, topic, group, wanted, state, oldest_first=not is_purge and wanted.id is None)
    count = 0
    tally = Tally()
    reach = Reach.of(wanted.counted)
    is_done = False
    async for messages in walk.all():
        found = await matching(gateway, wanted, messages)
        if spares_first:
            found = [each for each in found if each.waits_for == "key"]
        if wanted.counted is not None and not wanted.dry_run:
            found = [each for each in found if reach.has(each.record)]
        if wanted.limit is not None:
            del found[wanted.limit - count :]
        if wanted.dry_run:
            count += _count(found, wanted, reach, tally)
        else:
            count += await admin.change_messages(
                group,
                [each.record for each in found],
                "purge" if is_purge else "redrive",
                spare_redriven=all(each.state == "dead" for each in found),
                reorder_keys=wanted.reorder_keys,
            )
        if is_done := count == wanted.limit or bool(found and wanted.id is not None):
            break
    after = None if is_done else walk.next
    if is_last_pass and after is not None:
        after = _LAST_SCAN + after
    elif spares_first and not is_done:
        after = after or _LAST_SCAN
    counted = encode_opaque(reach) if wanted.dry_run else None
    return AffectedFailures(
        count=count, scanned=walk.scanned, counted=counted, failures=tally.groups(), next=after
    )


def _count(messages: list[QueueMessage], wanted: MessageBulk, reach: Reach, tally: Tally) -> int:
    """Add the messages of a dry run to its reach and to its groups of failures, and return their number."""
    for each in messages:
        reach.add(each.record)
        if wanted.failure is not None:
            add_failure(tally, each)
    return len(messages)


OPERATIONS = (
    Operation(
        method="POST",
        path="/v1/queues/{topic}/bulk",
        run=change_queue,
        query=MessageBulk,
        answer=AffectedFailures,
    ),
)

"""Asks all brokers for their cluster events, without waiting for those that do not respond."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from millpond._core.retry import Deadline
from millpond._transport.connection import Connection
from millpond.v1 import events_pb2 as pb
from millpond.wire.errors import MillpondError, Unauthenticated

EVENTS: Final = pb.DESCRIPTOR.services_by_name["EventService"]
BROKER_SECONDS: Final = 2.0
"""How long to wait for a broker that may have events which the others lack."""
GRACE_SECONDS: Final = 0.3
"""How long to wait for the other brokers once the responses have no gap."""


async def list_events(
    connection: Connection, request: pb.ListEventsRequest, deadline: Deadline
) -> list[pb.ListEventsResponse]:
    """Return the responses of the brokers. If none responds in time, any broker is asked with retries."""
    seconds = min(BROKER_SECONDS, connection.left_s(deadline))
    links = [
        connection.link_to(broker.id, broker.address)
        for broker in connection.view.brokers.values()
        if broker.state != "fenced"
    ]
    responses: list[pb.ListEventsResponse] = []
    calls = [
        asyncio.ensure_future(connection.detours.ask(link, EVENTS, "ListEvents", request, seconds))
        for link in links
    ]
    try:
        pending = set(calls)
        while pending:
            first = request.after_index or min(
                (it.after for each in responses for it in each.covered), default=0
            )
            is_whole = responses and not gaps(responses, first)
            done, pending = await asyncio.wait(
                pending, timeout=GRACE_SECONDS if is_whole else None, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            for call in done:
                error = call.exception()
                if (
                    error is None
                    or isinstance(error, Unauthenticated)
                    or not isinstance(error, MillpondError)
                ):
                    responses.append(call.result())
    finally:
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
    return responses or [
        await connection.call_any(EVENTS, "ListEvents", request, deadline, attempt_s=BROKER_SECONDS)
    ]


def gaps(responses: Iterable[pb.ListEventsResponse], after_index: int) -> list[int]:
    """Return the last index of each range after `after_index` that no response covers."""
    found = []
    for after, through in sorted((it.after, it.through) for each in responses for it in each.covered):
        if after > after_index:
            found.append(after)
        after_index = max(after_index, through)
    return found

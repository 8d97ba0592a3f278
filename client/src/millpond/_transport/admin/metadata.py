"""Asks brokers for metadata that are at least as new as what the client has already seen, and waits until
brokers have applied a change.

Two requests may go to different brokers. If the second broker were behind, a change would seem to be undone.
So an answer that is older than the client's view is not accepted. The exception is `newest`: if all reachable
brokers stay behind, as without a majority of voters, old metadata are better than none, and it returns them
marked as behind.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._transport.connection.channel import NOTHING
from millpond._transport.connection.connection import DESCRIBE_SECONDS, Connection
from millpond._transport.connection.watch import METADATA
from millpond.v1.metadata_pb2 import ClusterMetadata, DescribeRequest
from millpond.wire.errors import ClusterUnavailable, MillpondError, OperationTimeout

BEHIND_SECONDS: Final = 3.0
"""How long to wait for a broker that is behind, but in contact with the controller. This is the session
timeout, by which the broker has either caught up or lost contact.
"""
EVERYWHERE_SECONDS: Final = 2.0
"""How long `wait_for_all_brokers` waits for a change to reach every broker. Mostly that takes milliseconds.
"""
POLL_SECONDS: Final = 0.02
MAY_LEAD: Final = ("running", "stopping")
"""The states of a broker that is not fenced."""


class ReportedMetadata(NamedTuple):
    """A broker's metadata. `behind` means that this client has already seen newer metadata."""

    metadata: ClusterMetadata
    behind: bool


def is_behind(connection: Connection, answer: ClusterMetadata) -> bool:
    """Whether an answer is older than the client's view."""
    view = connection.view
    return answer.version < view.version and answer.cluster_id == view.cluster_id


async def current(connection: Connection, request: DescribeRequest, deadline: Deadline) -> ClusterMetadata:
    """Return the answer of a broker that is not behind. Raises ClusterUnavailable if none answers in time."""
    answer: ClusterMetadata = await connection.call_any(
        METADATA,
        "Describe",
        request,
        deadline,
        attempt_s=DESCRIBE_SECONDS,
        accept=lambda answer: not is_behind(connection, answer),
    )
    return answer


async def newest(connection: Connection, request: DescribeRequest, deadline: Deadline) -> ReportedMetadata:
    """Return the answer of a broker that is not behind, or the newest answer if all are behind.

    Raises ClusterUnavailable if no broker answers.
    """
    behind_deadline = connection.deadline(min(BEHIND_SECONDS, connection.left_s(deadline)))
    older: ClusterMetadata | None = None

    def accept(answer: ClusterMetadata) -> bool:
        nonlocal older
        if not is_behind(connection, answer):
            return True
        if older is None or answer.version >= older.version:
            older = answer
        return False

    def should_stop_waiting() -> bool:
        return older is not None and (older.out_of_touch or connection.left_s(behind_deadline) <= 0)

    try:
        found = await connection.call_any(
            METADATA,
            "Describe",
            request,
            deadline,
            attempt_s=DESCRIBE_SECONDS,
            accept=accept,
            enough=should_stop_waiting,
        )
    except ClusterUnavailable:
        if older is None:
            raise
        return ReportedMetadata(older, behind=True)
    return ReportedMetadata(found, behind=False)


async def catch_up(connection: Connection, deadline: Deadline) -> None:
    """Wait until the client's view is as new as a broker's metadata. Calls that delete, move or overwrite
    something begin with this: the view may be seconds old if the broker that the client watches has died.
    """
    answer = (await newest(connection, NOTHING, deadline)).metadata
    await connection.until(
        lambda view: view.version >= answer.version or view.cluster_id != answer.cluster_id,
        deadline,
        "waiting for metadata",
    )


async def wait_for_all_brokers(connection: Connection, version: int, deadline: Deadline) -> None:
    """Wait until every running broker has this version, so that a change holds for the next call. A broker
    that does not confirm it in time is skipped.
    """
    await connection.newer_than(version - 1, deadline)
    brokers = [broker.id for broker in connection.view.brokers.values() if broker.state == "running"]
    with suppress(TimeoutError):
        async with asyncio.timeout(min(EVERYWHERE_SECONDS, max(0.0, connection.left_s(deadline)))):
            await asyncio.gather(
                *(_wait_for_broker_version(connection, broker, version) for broker in brokers)
            )


async def wait_for_all_leaders(connection: Connection, version: int, deadline: Deadline) -> None:
    """Wait until every broker has this version, or is fenced and leads nothing. Raises OperationTimeout.

    Unlike `wait_for_all_brokers`, this skips no silent broker. So afterwards no leader acts on older metadata
    (rule Q0).
    """
    await connection.newer_than(version - 1, deadline)
    asking: dict[int, asyncio.Task[None]] = {}
    try:
        while True:
            may_lead = [it.id for it in connection.view.brokers.values() if it.state in MAY_LEAD]
            for broker in may_lead:
                if broker not in asking:
                    asking[broker] = connection.start(_confirm(connection, broker, version), "confirm")
            left = [broker for broker in may_lead if not asking[broker].done()]
            if not left:
                return
            if (left_s := connection.left_s(deadline)) <= 0:
                what = f"the change is stored, but confirming it at broker {left[0]}"
                raise OperationTimeout(what=what, timeout=deadline.timeout)
            events = [connection.changed(), *(asking[broker] for broker in left)]
            await asyncio.wait(events, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            connection.check()  # closing ends the tasks without a confirmation
    finally:
        for task in asking.values():
            task.cancel()
        await asyncio.gather(*asking.values(), return_exceptions=True)


async def _confirm(connection: Connection, broker: int, version: int) -> None:
    """Ask a broker until it has this version.

    After a failure, the next attempt gets at least twice as long as the failed one took: the link may be
    slow.
    """
    now = asyncio.get_running_loop().time
    timeout_s = EVERYWHERE_SECONDS
    while True:
        began = now()
        if await _wait_for_broker_version(connection, broker, version, timeout_s):
            return
        timeout_s = max(timeout_s, 2 * (now() - began))
        await asyncio.sleep(POLL_SECONDS)


async def _wait_for_broker_version(
    connection: Connection, broker: int, version: int, timeout_s: float = EVERYWHERE_SECONDS
) -> bool:
    """Poll a broker until it has this version, and return True. Return False at the first failed request."""
    with suppress(MillpondError):
        link = connection.link(broker)
        while True:
            answer = await connection.detours.ask(link, METADATA, "Describe", NOTHING, timeout_s)
            if answer.version >= version:
                return True
            await asyncio.sleep(POLL_SECONDS)
    return False

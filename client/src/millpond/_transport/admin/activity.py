"""Calls that ask every broker that is not fenced for its share of the cluster's figures.

`millpond.admin.activity` and `millpond.admin.demand` add the shares up.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from millpond._core.backoff import Deadline
from millpond._transport.connection.connection import Connection
from millpond.v1 import activity_pb2 as pb
from millpond.wire.demand import DemandShare, LimitedKey
from millpond.wire.errors import MillpondError, Unauthenticated

ACTIVITY: Final = pb.DESCRIPTOR.services_by_name["ActivityService"]
BROKER_SECONDS: Final = 4.0
"""How long one broker may hold up the answers of the others."""


async def measure(
    connection: Connection, deadline: Deadline, *, topics: bool, queues: bool, groups: bool
) -> tuple[dict[int, pb.MeasureResponse], bool]:
    """Return the present figures by broker, and whether they are complete."""
    request = pb.MeasureRequest(with_topics=topics, with_queues=queues, with_groups=groups)
    return await _ask_all(connection, "Measure", request, deadline)


async def measure_demand(
    connection: Connection, prefix: str, deadline: Deadline
) -> list[tuple[str, str, DemandShare]]:
    """Return a (topic, group, share) for each queue from each broker. Only topics with this prefix count."""
    request = pb.MeasureRequest(with_queues=True, with_demand=True, topic_prefix=prefix)
    answers, _ = await _ask_all(connection, "Measure", request, deadline)
    queues = (queue for answer in answers.values() for queue in answer.of_queues if queue.HasField("demand"))
    return [(queue.topic, queue.group, _decode_demand(queue.demand)) for queue in queues]


def _decode_demand(share: pb.DemandShare) -> DemandShare:
    keys = {key: LimitedKey(it.waiting, it.taken, it.slots, it.at_once) for key, it in share.keys.items()}
    counts = share.partitions, share.running, share.free, share.limited
    return DemandShare(*counts, share.rate, keys, share.listed_below)


async def read_history(
    connection: Connection, topic: str, group: str, deadline: Deadline
) -> tuple[dict[int, pb.ReadHistoryResponse], bool]:
    """Return the last hour by broker, and whether it is complete."""
    return await _ask_all(
        connection, "ReadHistory", pb.ReadHistoryRequest(topic=topic, group=group), deadline
    )


async def _ask_all(
    connection: Connection, method: str, request: Any, deadline: Deadline
) -> tuple[dict[int, Any], bool]:
    """Ask all brokers that are not fenced. Return the answers by broker id, and whether they are complete.

    A broker that does not answer is left out and fails nothing: figures matter most during an outage.
    """
    brokers = [broker for broker in connection.view.brokers.values() if broker.state != "fenced"]
    seconds = min(BROKER_SECONDS, connection.left_s(deadline))
    answers = await asyncio.gather(
        *(
            connection.detours.ask(
                connection.link_to(broker.id, broker.address), ACTIVITY, method, request, seconds
            )
            for broker in brokers
        ),
        return_exceptions=True,
    )
    connection.check()
    found = {}
    for broker, answer in zip(brokers, answers, strict=True):
        if not isinstance(answer, BaseException):
            found[broker.id] = answer
        elif isinstance(answer, Unauthenticated) or not isinstance(answer, MillpondError):
            raise answer
    return found, 0 < len(found) == len(brokers) and not any(each.incomplete for each in found.values())

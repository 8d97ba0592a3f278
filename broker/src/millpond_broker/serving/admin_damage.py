"""An administrator's request to give up the batches of a partition that are damaged everywhere (rule 52).

`Topics.give_up_damaged` in `serving/admin_topics.py` is the caller.

A partition of an internal topic then waits for `millpond topic trim`, unless a later snapshot has its state,
and begins empty. `__scheduled` goes on with what is left, so a scheduled message may be missing, be produced
again, or come although it was cancelled.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from millpond.wire.errors import BrokerNotReady, InvalidRequest, OperationTimeout
from millpond.wire.ranges import OffsetSet
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.replication.replica_manager import ReplicaManager

GIVE_UP_SECONDS_MAX: Final = 600.0
"""Enough to rewrite many segments on a slow disk."""
ELECTION_SECONDS_MAX: Final = 5.0
"""How long the answer waits for the comparison of logs, after which the partition serves again."""


async def give_up_damaged(
    image: MetadataImage, local: ReplicaManager, topic_id: bytes, number: int
) -> OffsetSet:
    """Give up the damaged batches that stop a partition whose last eligible replica is on this broker.

    Returns their offsets, which are none if the log is not damaged. Raises InvalidRequest if a stopped broker
    may have the batches, BrokerNotReady while another replica may still lead, and the errors of
    `ReplicaManager.find`.
    """
    await local.reached(image.version)
    partition = local.find(topic_id, number)
    me = local.broker_id
    lost = OffsetSet()
    is_damaged = partition.log is not None and partition.log.corruption is not None
    if not is_damaged or topic_id not in image.topics:
        return lost
    state = image.topics[topic_id].partitions[number]
    is_only_replica = state.replicas == (me,)
    is_last_eligible = state.is_offline and state.elr == (me,)
    if not is_only_replica and not is_last_eligible:
        raise BrokerNotReady(reason="another replica is about to be tried")
    # A broker without a directory id has had its disk forgotten, so it has no records to ask for.
    others = [member for member in state.replicas if member != me and image.brokers[member].directory_id]
    for member in others:
        if image.brokers[member].is_lost:
            raise InvalidRequest(
                reason=f"broker {member} may have the records; start it, or give up its disk:"
                f" millpond cluster forget {member} --lose-records"
            )
    try:
        async with asyncio.timeout(GIVE_UP_SECONDS_MAX):
            tried_offset = None
            while (log := partition.log) is not None and log.corruption is not None:
                if log.corruption.offset == tried_offset:
                    raise InvalidRequest(reason=f"the log is still damaged: {log.corruption.reason}")
                tried_offset = log.corruption.offset
                for part in await local.segment_repairer.give_up(partition, others):
                    lost.add(*part)
                await local.reached(image.version)
    except TimeoutError:
        raise OperationTimeout(what="giving up damaged records", timeout=GIVE_UP_SECONDS_MAX) from None
    with suppress(TimeoutError):  # the records are given up in any case
        async with asyncio.timeout(ELECTION_SECONDS_MAX):
            await local.wait_for_leader(partition.key)
    return lost

"""Repeats the source's erasures in a standby (rule E6).

`_following` records them in the standby's `Head` before it reads a recovery point (a *moment*). The process
that applies that moment starts them.
"""

from __future__ import annotations

from millpond._core.mirror.head import Erasure, Head
from millpond._transport.admin import erasures as calls
from millpond._transport.admin.metadata import wait_for_all_leaders
from millpond._transport.connection.connection import Connection
from millpond.mirror._staging import Staging
from millpond.wire.erasures import DIGEST_BYTES, SALT_BYTES


async def note_erasures(source: Connection, head: Head) -> list[str]:
    """Add the source's new erasures to a head, and discard the records that were staged before them.

    Returns the topics with an erasure that is not repeated, so that their copies have to be replaced: the
    source no longer lists it, or the standby has no topics yet.
    """
    has_gone_back = head.loss is not None  # after a loss, the source reuses erasure numbers
    seen = 0 if has_gone_back else head.last_erasure
    last = (await calls.of_cluster(source, seen)).last
    if last == head.last_erasure or last < seen:
        return []
    topics = source.view.topics
    response = await calls.of_cluster(source, seen, with_keys=True)
    await wait_for_all_leaders(source, response.last, source.deadline(None))
    listed = [it for it in response.erasures if it.number > seen and head.placed]
    new = []
    for erasure in listed:
        ends = [(key.hex(), its) for key, its in (await calls.exact_ends(source, erasure)).items()]
        new.append(Erasure(erasure.begun.salt.hex(), erasure.begun.digests.hex(), ends))

    numbers = {it.number for it in listed}
    links = [(it.begun.topics[0].topic_id, it.previous) for it in listed]
    links += [(topic.topic_id, topic.last_erasure) for topic in topics.values()]
    missed_ids = {topic_id for topic_id, number in links if number > seen and number not in numbers}
    missed = [topic for topic in topics.values() if topic.topic_id in missed_ids]
    if missed:
        # This one covers no record. It empties `__standby`, and the internal logs of a former primary.
        ends = [(missed[0].topic_id.hex(), [0])]
        new.append(Erasure(bytes(SALT_BYTES).hex(), bytes(DIGEST_BYTES).hex(), ends))
    head.erasures = [*head.erasures, *new]
    head.last_erasure = response.last
    head.unfinished = None
    return sorted(topic.name for topic in missed)


async def begin_erasures(standby: Connection, staging: Staging) -> None:
    """Begin the head's erasures, if its complete moment is from after them. This can be repeated."""
    head = staging.head
    if not head.erasures or head.has_outdated_moment:
        return
    staged_ends = await staging.leave_behind()
    present = {topic.topic_id.hex(): topic for topic in standby.view.topics.values()}
    by_source_id = {
        copy_id.partition("-")[0]: present[topic_id]
        for copy_id, topic_id in head.placed.values()
        if topic_id in present
    }
    while head.erasures:
        salt, digests, source_ends = head.erasures[0]
        ends = {
            topic.topic_id: its[: len(topic.partitions)]
            for key, its in source_ends
            if (topic := by_source_id.get(key)) is not None
        }
        if ends:
            await calls.begin_in_standby(
                standby, bytes.fromhex(salt), bytes.fromhex(digests), ends, staged_ends
            )
        head.erasures = head.erasures[1:]
    await staging.save()

"""The calls that prepare, begin and follow an erasure, in the order of rule E1."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.queue_topics import dead_letters, tiers
from millpond._transport.admin.metadata import catch_up, wait_for_all_leaders
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import ATTEMPT_SECONDS, Answers, Retry, ask_each_leader
from millpond.v1 import erasures_pb2 as pb
from millpond.wire.erasures import NO_END, digests_of, keys_by_digest
from millpond.wire.errors import MillpondError, NotEnoughReplicas
from millpond.wire.records.record import TopicPartition
from millpond.wire.schedules import SCHEDULED_TOPIC

ERASURES: Final = pb.DESCRIPTOR.services_by_name["ErasureService"]
SEARCH_SECONDS: Final = 30.0
"""The first time limit of a request that searches a partition. It doubles with each timeout."""

ByKey: TypeAlias = Counter[bytes | None]
"""Counts by key. A broker of feature level 28 sends only a sum, which counts for None."""


class Started(NamedTuple):
    """An erasure that the cluster has stored, and how many scheduled messages were cancelled for it."""

    topic: TopicView
    number: int
    keys: Sequence[bytes]
    counted_from: int
    """The first erasure that may have removed records in this one's place (rule E7)."""
    scheduled: ByKey
    held_up: tuple[TopicPartition, ...] = ()
    """The partitions in which an open transaction has hidden messages from the purge."""


async def count(
    connection: Connection, topic: str, keys: Sequence[bytes], deadline: Deadline
) -> tuple[ByKey, ByKey]:
    """Return how many records and how many scheduled messages an erasure would remove, by key."""
    scheduled = await _cancel_scheduled(connection, topic, keys, deadline, dry_run=True)
    requests = _key_requests(_family(connection, topic), keys)
    counts = await _ask_leaders(connection, "Count", requests, deadline, attempt_s=deadline.timeout)
    return _by_key(keys, counts.values()), scheduled


def _by_key(keys: Sequence[bytes], answers: Iterable[pb.ErasedCount]) -> ByKey:
    sums = ByKey()
    for answer in answers:
        sums.update({keys[index]: count for index, count in answer.by_key.items()})
        sums[None] += 0 if answer.by_key else answer.count
    return sums


async def begin(
    connection: Connection,
    topic: str,
    keys: Sequence[bytes],
    deadline: Deadline,
    table_ends: Mapping[int, int] | None = None,
) -> Started:
    """Begin an erasure. Once this returns, no leader serves its records.

    `table_ends`: by partition, the offsets before which the caller has deleted the keys of a compacted topic.
    """
    unfinished = [it.number for it in await _of_topic(connection, topic, deadline) if it.waiting]
    counted_from = min([connection.view.version + 1, *unfinished])
    if table_ends is None:
        scheduled = await _cancel_scheduled(connection, topic, keys, deadline, dry_run=False)
        topics, held_up = await _prepare(connection, topic, keys, deadline)
    else:
        scheduled, held_up, view = Counter(), (), await connection.topic(topic, deadline)
        topics = {topic: [table_ends.get(it.partition, 0) for it in view.partitions]}
    views = [await connection.topic(name, deadline) for name in topics]
    salt = views[0].topic_id
    named = [pb.ErasedTopic(topic_id=view.topic_id, ends=topics[view.name]) for view in views]
    request = pb.BeginErasureRequest(topics=named, salt=salt, digests=digests_of(keys, salt))
    response = await connection.call_any(ERASURES, "Begin", request, deadline)
    await wait_for_all_leaders(connection, response.number, deadline)
    return Started(views[0], response.number, keys, counted_from, scheduled, held_up)


async def _prepare(
    connection: Connection, topic: str, keys: Sequence[bytes], deadline: Deadline
) -> tuple[dict[str, list[int]], tuple[TopicPartition, ...]]:
    """Prepare a topic with its priorities, and then their dead letters. Return each partition's end, and
    `Started.held_up`.
    """

    async def prepared(names: Iterable[str]) -> dict[TopicPartition, Any]:
        requests = _key_requests([connection.view.topics[name] for name in names], keys)
        answers = await _ask_leaders(connection, "Prepare", requests, deadline, skips_offline=True)
        return {key: answers.get(key) for key in requests}

    await catch_up(connection, deadline)  # a scheduled message may have created a priority's topic
    await connection.topic(topic, deadline)
    answers = await prepared(dict.fromkeys([topic, *tiers(topic, connection.view.topics)]))
    await catch_up(connection, deadline)  # and a dead letter its own
    answers |= await prepared(dead_letters(topic, connection.view.topics))
    kept = {reason for answer in filter(None, answers.values()) for reason in answer.reasons}
    ends: dict[str, list[int]] = {}
    forgetting = {}
    for key, answer in answers.items():
        ends.setdefault(key.topic, []).append(NO_END if answer is None else answer.end)
        if answer is not None:
            topic_id = (await connection.topic(key.topic, deadline)).topic_id
            forgetting[key] = pb.ForgetReasonsRequest(
                topic_id=topic_id, partition=key.partition, kept=sorted(kept)
            )
    forgotten = await _ask_leaders(connection, "ForgetReasons", forgetting, deadline, skips_offline=True)
    for key in forgetting.keys() - forgotten.keys():
        ends[key.topic][key.partition] = NO_END
    return ends, tuple(key for key, answer in answers.items() if answer and answer.is_held_up)


async def _cancel_scheduled(
    connection: Connection, topic: str, keys: Sequence[bytes], deadline: Deadline, *, dry_run: bool
) -> ByKey:
    topic_ids = [view.topic_id for view in _family(connection, topic)]
    scheduled = connection.view.topics.get(SCHEDULED_TOPIC)
    requests = {
        TopicPartition(SCHEDULED_TOPIC, it.partition): pb.EraseScheduledRequest(
            topic_ids=topic_ids, partition=it.partition, keys=keys, dry_run=dry_run
        )
        for it in (scheduled.partitions if scheduled else ())
    }
    counts = await _ask_leaders(connection, "CancelScheduled", requests, deadline)
    return _by_key(keys, counts.values())


def _family(connection: Connection, topic: str) -> list[TopicView]:
    known = connection.view.topics
    return [known[name] for name in (*tiers(topic, known), *dead_letters(topic, known))]


def _key_requests(topics: Iterable[TopicView], keys: Sequence[bytes]) -> dict[TopicPartition, pb.ErasedKeys]:
    return {
        TopicPartition(topic.name, it.partition): pb.ErasedKeys(
            topic_id=topic.topic_id, partition=it.partition, keys=keys
        )
        for topic in topics
        for it in topic.partitions
    }


async def _ask_leaders(
    connection: Connection,
    method: str,
    requests: Mapping[TopicPartition, Any],
    deadline: Deadline,
    *,
    attempt_s: float = SEARCH_SECONDS,
    skips_offline: bool = False,
) -> dict[TopicPartition, Any]:
    """Send each request to its partition's leader. With `skips_offline`, one that has none is left out."""
    topics = [connection.view.topics[name] for name in {key.topic: None for key in requests}]
    retry = Retry(connection, deadline, topics=topics, attempt_s=attempt_s)
    answers: dict[TopicPartition, Any] = {}
    patience = connection.deadline(None)

    async def ask(broker: int, group: Mapping[TopicPartition, Any]) -> Answers[Any]:
        for key, request in group.items():
            answers[key] = await retry.call(broker, ERASURES, method, request)
        return {}, None

    def is_open(key: TopicPartition) -> bool:
        return key not in answers and not (skips_offline and connection.view.leader(*key) is None)

    while waiting := {key: request for key, request in requests.items() if is_open(key)}:
        _, error = await ask_each_leader(connection.view, waiting, ask)
        if isinstance(error, NotEnoughReplicas) and connection.left_s(patience) <= 0:
            raise error  # the erase's own timeout is meant for long searches
        if error is not None:
            await retry.pause(error)
    return answers


async def listed(connection: Connection, started: Started, deadline: Deadline) -> pb.ListedErasure:
    """Return the state of an erasure. One that the cluster no longer lists has finished."""
    request = pb.ListErasuresRequest(topic_id=started.topic.topic_id, first=started.number)
    response = await connection.call_any(ERASURES, "List", request, deadline)
    return next((it for it in response.erasures if it.number == started.number), pb.ListedErasure())


async def erased_by_key(connection: Connection, started: Started) -> ByKey:
    """Return how many records a finished erasure has removed. Replicas count once (rule E7)."""
    keys = keys_by_digest(started.keys, started.topic.topic_id)
    request = pb.ListErasuresRequest(
        topic_id=started.topic.topic_id, first=started.counted_from, counted=keys
    )
    by_log = defaultdict[tuple[bytes, int], Counter[int]](Counter)

    async def ask(broker: int) -> None:
        retry = Retry(connection, connection.deadline(None))
        while (known := connection.view.brokers.get(broker)) and known.state == "running":
            try:
                response = await retry.call(broker, ERASURES, "List", request)
            except MillpondError as error:
                await retry.pause(error)
                continue
            for log in response.counts:
                by_log[log.topic_id, log.partition] |= Counter(dict(log.by_key))
            return

    for broker in list(connection.view.brokers):
        await ask(broker)
    return _by_key(list(keys.values()), (pb.ErasedCount(by_key=it) for it in by_log.values()))


async def _of_topic(connection: Connection, topic: str, deadline: Deadline) -> Sequence[pb.ListedErasure]:
    request = pb.ListErasuresRequest(topic_id=(await connection.topic(topic, deadline)).topic_id)
    return list((await connection.call_any(ERASURES, "List", request, deadline)).erasures)


async def is_incomplete(connection: Connection, topic: str, deadline: Deadline) -> bool:
    """Whether the topic's latest erasure is unfinished, or has found files that were set aside."""
    return any(it.waiting or it.set_aside for it in (await _of_topic(connection, topic, deadline))[-1:])


async def of_cluster(
    connection: Connection, first: int = 0, *, with_keys: bool = False
) -> pb.ListErasuresResponse:
    """List the erasures of all topics from a number on, for copies of the cluster (rule E6)."""
    known = max((topic.last_erasure for topic in connection.view.topics.values()), default=0)
    request = pb.ListErasuresRequest(first=first, with_keys=with_keys)
    response: pb.ListErasuresResponse = await connection.call_any(
        ERASURES, "List", request, connection.deadline(None), accept=lambda it: it.last >= known
    )
    return response


async def exact_ends(connection: Connection, erasure: pb.ListedErasure) -> dict[bytes, list[int]]:
    """Return an erasure's ends by topic id, lowered to where its leader epochs end. A copy needs that, since
    it has epochs of its own. All leaders must know the erasure. Raises as `list_offsets`.
    """
    views = {topic.topic_id: topic for topic in connection.view.topics.values()}
    questions = [
        OffsetQuestion(views[topic.topic_id], number, next_offset=end, leader_epoch=epoch, uncommitted=True)
        for topic in erasure.begun.topics
        if topic.topic_id in views
        for number, (end, epoch) in enumerate(zip(topic.ends, topic.leader_epochs, strict=True))
    ]
    ends = {topic.topic_id: list(topic.ends) for topic in erasure.begun.topics}
    ids = {topic.name: key for key, topic in views.items()}
    for key, log in (await list_offsets(connection, questions, connection.deadline(None))).items():
        if log.diverged_at is not None:
            ends[ids[key.topic]][key.partition] = log.diverged_at
    return ends


async def begin_in_standby(
    connection: Connection,
    salt: bytes,
    digests: bytes,
    ends: Mapping[bytes, Sequence[int]],
    staged_ends: Sequence[int],
) -> None:
    """Begin an erasure for a mirror. `ends` are by the id of a standby's topic."""
    topics = [pb.ErasedTopic(topic_id=key, ends=its) for key, its in ends.items()]
    request = pb.BeginErasureRequest(topics=topics, salt=salt, digests=digests, staged_ends=staged_ends)
    response = await connection.call_any(ERASURES, "Begin", request, connection.deadline(None))
    await connection.newer_than(response.number - 1, connection.deadline(None))


async def remaining_at(connection: Connection, broker: int, erasures: Iterable[Started]) -> list[str]:
    """Ask a broker what it still has to do. The result is empty if it does not respond."""

    async def ask(started: Started) -> Sequence[str]:
        request = pb.ListErasuresRequest(topic_id=started.topic.topic_id, first=started.number)
        with suppress(MillpondError):
            response = await connection.link(broker).call(ERASURES, "List", request, ATTEMPT_SECONDS)
            return list(response.remaining)
        return ()

    return list(dict.fromkeys(line for lines in await asyncio.gather(*map(ask, erasures)) for line in lines))

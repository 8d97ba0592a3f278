"""The handlers of commands about erasures (rules E1 and E4 to E6)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import zip_longest
from typing import Final

from millpond.wire.erasures import DIGEST_BYTES, digest_set, keys_by_digest
from millpond.wire.errors import UnknownTopic
from millpond.wire.feature_levels import ERASED_PAUSES_LEVEL
from millpond_broker.core.metadata.commands import BeginErasure, ConfirmErasure, ErasedLog, RecordErasureTrims
from millpond_broker.core.metadata.image import Erasure, MetadataImage, TopicImage, frozen
from millpond_broker.core.metadata.partition_transitions import with_clean_leader
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.topic_changes import with_topics
from millpond_broker.core.queues.paused_keys import PausedKeys

WEIGHT_MAX: Final = 50_000
"""The most keys and partitions of all stored erasures together. Finished erasures give way to new ones."""
KEPT_MS: Final = 24 * 3600 * 1000
"""How long a finished erasure is kept, for a standby's mirror."""
SET_ASIDE_MAX: Final = 20
"""How many files that were set aside an erasure names."""


def begin_erasure(image: MetadataImage, index: int, command: BeginErasure) -> tuple[MetadataImage, Applied]:
    """Store an erasure. The new leader epochs tell its records from later ones, and drop all that the
    leaders have derived from them.
    """
    for named in command.topics:
        if named.topic_id not in image.topics:
            raise UnknownTopic(topic=named.topic_id.hex())
    topics = [image.topics[named.topic_id] for named in command.topics]
    logs = tuple(
        ErasedLog(topic.topic_id, number, end, partition.leader_epoch)
        for topic, named in zip(topics, command.topics, strict=True)
        for number, (partition, end) in enumerate(zip(topic.partitions, named.ends, strict=False))
    )
    internal = [image.topics[key] for key in command.internal_ids if key in image.topics]
    erasure = Erasure(
        number=index,
        previous=topics[0].last_erasure,
        topic=topics[0].name,
        principal=command.principal,
        salt=command.salt,
        digests=command.digests,
        logs=logs,
        records=(0,) * len(logs),
        untrimmed=tuple((it.topic_id, number) for it in internal for number in range(len(it.partitions))),
        # Any broker may have an old log, even one that is no replica now.
        waiting=tuple(sorted(key for key, broker in image.brokers.items() if broker.directory_id)),
        trims=_staged_trims(image, command.staged_ends),
    )
    image = replace(image, erasures=_within_bound([*image.erasures, erasure]), last_erasure=index)
    if image.feature_level >= ERASED_PAUSES_LEVEL:
        topics = [_without_pauses(topic, command) for topic in topics]
    return with_topics(image, [_in_next_epoch(topic, index) for topic in topics]), Applied(index)


def _without_pauses(topic: TopicImage, command: BeginErasure) -> TopicImage:
    queues = dict(topic.queues)
    for group, settings in topic.queues.items():
        paused = keys_by_digest(settings.paused_keys.values(), command.salt)
        if erased := [paused[digest] for digest in paused.keys() & digest_set(command.digests)]:
            queues[group] = replace(
                settings, paused_keys=PausedKeys.of(settings.paused_keys).changed((), erased)
            )
    return topic if queues == topic.queues else replace(topic, queues=frozen(queues))


def _staged_trims(image: MetadataImage, ends: tuple[int, ...]) -> tuple[ErasedLog, ...]:
    staging = image.topics.get(image.role.staging_id)
    if staging is None:
        return ()
    return tuple(
        ErasedLog(staging.topic_id, number, end, partition.leader_epoch)
        for number, (partition, end) in enumerate(zip(staging.partitions, ends, strict=False))
    )


def _in_next_epoch(topic: TopicImage, number: int) -> TopicImage:
    partitions = tuple(
        it if it.leader is None else with_clean_leader(it, it.leader, topic.min_insync_of(len(it.replicas)))
        for it in topic.partitions
    )
    return replace(topic, partitions=partitions, last_erasure=number)


def weight_of(erasure: Erasure) -> int:
    """Return what an erasure counts towards WEIGHT_MAX."""
    return len(erasure.digests) // DIGEST_BYTES + len(erasure.logs + erasure.trims + erasure.untrimmed)


def _within_bound(erasures: list[Erasure]) -> tuple[Erasure, ...]:
    """Drop the oldest finished erasures, as far as the others need their room."""
    excess = sum(map(weight_of, erasures)) - WEIGHT_MAX
    kept = []
    for erasure in erasures:
        if excess > 0 and not erasure.waiting:
            excess -= weight_of(erasure)
        else:
            kept.append(erasure)
    return tuple(kept)


def record_trims(
    image: MetadataImage, _index: int, command: RecordErasureTrims
) -> tuple[MetadataImage, Applied]:
    """Store the first trim of each internal partition that the erasure waits for."""
    for erasure in image.erasures:
        if erasure.number == command.number:
            trims = {(it.topic_id, it.partition): it for it in command.trims}
            added = [trims[key] for key in erasure.untrimmed if key in trims]
            untrimmed = tuple(key for key in erasure.untrimmed if key not in trims)
            changed = replace(erasure, untrimmed=untrimmed, trims=(*erasure.trims, *added))
            return _with_erasures(image, [changed]), Applied()
    return image, Applied()


def confirm_erasure(
    image: MetadataImage, _index: int, command: ConfirmErasure
) -> tuple[MetadataImage, Applied]:
    """Note that a broker has finished an erasure. A repeated confirmation changes nothing."""
    for erasure in image.erasures:
        if erasure.number == command.number and command.broker_id in erasure.waiting:
            counts = zip_longest(erasure.records, command.records[: len(erasure.logs)], fillvalue=0)
            changed = replace(
                _without_broker(erasure, command.broker_id, image),
                records=tuple(map(max, counts)),
                rewritten_bytes=erasure.rewritten_bytes + command.rewritten_bytes,
                set_aside=(*erasure.set_aside, *command.set_aside)[:SET_ASIDE_MAX],
            )
            return _with_erasures(image, [changed]), Applied()
    return image, Applied()


def without_broker(image: MetadataImage, broker_id: int) -> MetadataImage:
    """Stop waiting for a broker whose data directory was given up."""
    waiting = [it for it in image.erasures if broker_id in it.waiting]
    return _with_erasures(image, [_without_broker(it, broker_id, image) for it in waiting])


def _without_broker(erasure: Erasure, broker_id: int, image: MetadataImage) -> Erasure:
    waiting = tuple(it for it in erasure.waiting if it != broker_id)
    return replace(erasure, waiting=waiting, finished_at_ms=0 if waiting else image.agreed_at_ms)


def without_expired(image: MetadataImage) -> MetadataImage:
    """Drop the erasures that have been finished for KEPT_MS."""
    kept = [it for it in image.erasures if it.waiting or image.agreed_at_ms - it.finished_at_ms < KEPT_MS]
    return image if len(kept) == len(image.erasures) else replace(image, erasures=tuple(kept))


def _with_erasures(image: MetadataImage, changed: Iterable[Erasure]) -> MetadataImage:
    by_number = {it.number: it for it in changed}
    if not by_number:
        return image
    return replace(image, erasures=tuple(by_number.get(it.number, it) for it in image.erasures))

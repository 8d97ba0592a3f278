"""Changes the topics of an image, and answers questions about all of them without looking at each.

`with_topics` carries a `TopicSummary` from image to image. An image whose topics were built another way, such
as from a snapshot, has no matching summary; the same answers are then found by a scan.

The handlers of commands change topics only through `with_topics`. Everything that follows the metadata may
use `tally`, `held_by` and `changed_topics`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from types import MappingProxyType
from typing import Final, TypeVar

from millpond_broker.core.metadata.image import (
    MetadataImage,
    PartitionImage,
    Tally,
    TopicImage,
    TopicSummary,
    differing,
    frozen,
)

STEPS_MAX: Final = 32
"""How many changes a summary remembers. A reader that is further behind compares all topics."""

_PLACEMENT: Final = attrgetter("replicas", "removing")
"""The fields of a partition on which `Tally.preferred` and `Tally.held` depend."""
_NO_TOPICS: Final = TopicSummary({}, Tally(0, 0, frozen({}), frozen({})), {}, object(), ())

K = TypeVar("K")
V = TypeVar("V")


def with_topics(
    image: MetadataImage,
    put: Iterable[TopicImage] = (),
    removed: Sequence[bytes] = (),
    *,
    touched: Mapping[bytes, Iterable[int]] | None = None,
) -> MetadataImage:
    """Return the image with the topics in `put` added or replaced, and without those in `removed`.

    `touched` saves a search: for each of the topics, it has the numbers of all partitions that may have
    changed.
    """
    put_by_id = {topic.topic_id: topic for topic in put}
    changed_ids = (*put_by_id, *removed)
    if not changed_ids:
        return image
    topics = _copy(image.topics)
    topic_ids = image.topic_ids
    if removed or any(key not in topics for key in put_by_id):
        by_name = _copy(topic_ids)
        for key in removed:
            del by_name[topics.pop(key).name]
        by_name.update((topic.name, key) for key, topic in put_by_id.items())
        topic_ids = frozen(by_name)
    topics.update(put_by_id)
    before = _matching_summary(image)
    if before is None:
        summary = _updated(_NO_TOPICS, frozen(topics), topics)
    else:
        summary = _updated(before, frozen(topics), changed_ids, touched)
        steps = (*before.steps, (before.mark, changed_ids))
        summary = replace(summary, steps=steps[-STEPS_MAX:])
    return replace(image, topics=summary.topics, topic_ids=topic_ids, summary=summary)


def tally(image: MetadataImage) -> Tally:
    """Return the partition counts of the whole cluster, from the cached summary if there is one."""
    summary = _matching_summary(image)
    if summary is not None:
        return summary.tally
    partitions = [partition for topic in image.topics.values() for partition in topic.partitions]
    return _updated_tally(_NO_TOPICS.tally, (), partitions)


def held_by(image: MetadataImage, broker_id: int) -> Iterator[tuple[TopicImage, Sequence[int]]]:
    """Yield the topics that have replicas on a broker, with the numbers of those partitions."""
    summary = _matching_summary(image)
    for topic_id, topic in image.topics.items():
        if summary is None:
            held: Mapping[int, Sequence[int]] = _numbers_by_broker(topic)
        else:
            held = summary.held[topic_id]
        if broker_id in held:
            yield topic, held[broker_id]


def changed_topics(before: MetadataImage, after: MetadataImage) -> list[bytes]:
    """Return the ids of the topics that were added, changed or removed between two images."""
    old = before.topics
    new = after.topics
    if old is new:
        return []
    return [key for key in _possibly_changed_ids(before, after) if old.get(key) is not new.get(key)]


def _possibly_changed_ids(before: MetadataImage, after: MetadataImage) -> Iterable[bytes]:
    """Return the ids in the steps from `before` to `after`, or all ids if those steps are not remembered."""
    old = _matching_summary(before)
    new = _matching_summary(after)
    if old is not None and new is not None:
        for position in reversed(range(len(new.steps))):
            mark_before_step, _ = new.steps[position]
            if mark_before_step is old.mark:
                return dict.fromkeys(key for _mark, ids in new.steps[position:] for key in ids)
    return _copy(after.topics) | _copy(before.topics)


def _matching_summary(image: MetadataImage) -> TopicSummary | None:
    """Return the image's summary, unless the topics were replaced without `with_topics`."""
    summary = image.summary
    return summary if summary is not None and summary.topics is image.topics else None


def _updated(
    base: TopicSummary,
    topics: Mapping[bytes, TopicImage],
    ids: Iterable[bytes],
    touched: Mapping[bytes, Iterable[int]] | None = None,
) -> TopicSummary:
    """Return the summary, without steps, of topics that differ from those of `base` only in `ids`."""
    taken: list[PartitionImage] = []  # the states that the change replaces or removes
    added: list[PartitionImage] = []  # the states that it puts in their place, or adds
    moved = []  # the topics whose entry in `held` must be rebuilt
    for key in ids:
        before = _partitions_of(base.topics, key)
        after = _partitions_of(topics, key)
        if touched is None:
            numbers = list(differing(after, before))
        else:
            numbers = list(touched[key])
        old = [before[number] for number in numbers if number < len(before)]
        old += before[len(after) :]  # the partitions of a deleted topic
        new = [after[number] for number in numbers]
        if key not in base.held or not _are_placed_alike(old, new):
            moved.append(key)
        taken += old
        added += new
    held = base.held
    if moved:
        held = _copy(held) | {key: _numbers_by_broker(topics[key]) for key in moved if key in topics}
        for key in moved:
            if key not in topics:
                del held[key]
    return TopicSummary(topics, _updated_tally(base.tally, taken, added), held, mark=object(), steps=())


def _partitions_of(topics: Mapping[bytes, TopicImage], topic_id: bytes) -> tuple[PartitionImage, ...]:
    return topics[topic_id].partitions if topic_id in topics else ()


def _numbers_by_broker(topic: TopicImage) -> dict[int, list[int]]:
    numbers: dict[int, list[int]] = {}
    for number, state in enumerate(topic.partitions):
        for member in state.replicas:
            numbers.setdefault(member, []).append(number)
    return numbers


def _are_placed_alike(old: Iterable[PartitionImage], new: Iterable[PartitionImage]) -> bool:
    return list(map(_PLACEMENT, old)) == list(map(_PLACEMENT, new))


def _updated_tally(base: Tally, taken: Sequence[PartitionImage], added: Sequence[PartitionImage]) -> Tally:
    """Return the counts after the partition states in `taken` were replaced by those in `added`."""
    partitions = base.partitions + len(added) - len(taken)
    unsettled = base.unsettled + _count_unsettled(added) - _count_unsettled(taken)
    if _are_placed_alike(taken, added):  # as after most changes
        return Tally(partitions, unsettled, base.preferred, base.held)
    preferred = Counter(base.preferred)
    held = Counter(base.held)
    for sign, states in ((1, added), (-1, taken)):
        for state in states:
            for member in state.target[:1]:
                preferred[member] += sign
            for member in state.replicas:
                held[member] += sign
    # Unary plus drops the counts of zero.
    return Tally(partitions, unsettled, frozen(+preferred), frozen(+held))


def _count_unsettled(states: Iterable[PartitionImage]) -> int:
    """Count the partitions that are not led by their first replica, or are being reassigned."""
    return sum(1 for state in states if state.leader != state.replicas[0] or state.adding or state.removing)


def _copy(mapping: Mapping[K, V]) -> dict[K, V]:
    # `dict(view)` would look up each key, which takes ten times as long.
    return mapping.copy() if isinstance(mapping, MappingProxyType) else dict(mapping)

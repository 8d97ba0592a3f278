"""Changes the topics of an image, and answers questions about all of them without looking at each.

`with_topics` carries a `TopicSummary` from image to image. An image whose topics were built another way, such
as from a snapshot, has no matching summary; the same answers are then found by a scan.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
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

K = TypeVar("K")
V = TypeVar("V")


def with_topics(
    image: MetadataImage, put: Iterable[TopicImage] = (), removed: Sequence[bytes] = ()
) -> MetadataImage:
    """Return the image with these topics added or replaced, and without those removed."""
    new = {topic.topic_id: topic for topic in put}
    ids = (*new, *removed)
    if not ids:
        return image
    topics, topic_ids = _copy(image.topics), image.topic_ids
    old = {key: topics[key] for key in ids if key in topics}
    if removed or len(old) < len(ids):
        by_name = _copy(topic_ids)
        for key in removed:
            del by_name[topics.pop(key).name]
        by_name.update((topic.name, key) for key, topic in new.items())
        topic_ids = frozen(by_name)
    topics.update(new)
    before = _matching_summary(image)
    steps = () if before is None else (*before.steps, (before.mark, ids))[-STEPS_MAX:]
    summary = TopicSummary(frozen(topics), _updated_tally(tally(image), old, new), object(), steps)
    return replace(image, topics=summary.topics, topic_ids=topic_ids, summary=summary)


def tally(image: MetadataImage) -> Tally:
    """Return the partition counts of the whole cluster, from the cached summary if there is one."""
    summary = _matching_summary(image)
    return _updated_tally(Tally(0, 0, {}, {}), {}, image.topics) if summary is None else summary.tally


def changed_topics(before: MetadataImage, after: MetadataImage) -> list[bytes]:
    """Return the ids of the topics that were added, changed or removed between two images."""
    old, new = before.topics, after.topics
    if old is new:
        return []
    return [key for key in _possibly_changed_ids(before, after) if old.get(key) is not new.get(key)]


def _possibly_changed_ids(before: MetadataImage, after: MetadataImage) -> Iterable[bytes]:
    old, new = _matching_summary(before), _matching_summary(after)
    if old is not None and new is not None:
        for at in reversed(range(len(new.steps))):
            if new.steps[at][0] is old.mark:
                return dict.fromkeys(key for _mark, ids in new.steps[at:] for key in ids)
    return _copy(after.topics) | _copy(before.topics)


def _matching_summary(image: MetadataImage) -> TopicSummary | None:
    summary = image.summary
    return summary if summary is not None and summary.topics is image.topics else None


def _updated_tally(base: Tally, old: Mapping[bytes, TopicImage], new: Mapping[bytes, TopicImage]) -> Tally:
    """Return the counts after the `old` topics were replaced by the `new`. Only partitions that have changed
    are looked at, and most changes move no replica.
    """
    taken: list[PartitionImage] = []
    added: list[PartitionImage] = []
    for key in {**old, **new}:
        before, after = (topics[key].partitions if key in topics else () for topics in (old, new))
        taken += before[len(after) :]
        for number in differing(after, before):
            taken += before[number : number + 1]
            added.append(after[number])
    partitions = base.partitions + len(added) - len(taken)
    unsettled = base.unsettled + _count_unsettled(added) - _count_unsettled(taken)
    if list(map(_PLACEMENT, added)) == list(map(_PLACEMENT, taken)):
        return Tally(partitions, unsettled, base.preferred, base.held)
    preferred, held = Counter(base.preferred), Counter(base.held)
    for sign, states in ((1, added), (-1, taken)):
        for state in states:
            for member in state.target[:1]:
                preferred[member] += sign
            for member in state.replicas:
                held[member] += sign
    return Tally(partitions, unsettled, frozen(+preferred), frozen(+held))


def _count_unsettled(states: Iterable[PartitionImage]) -> int:
    return sum(1 for state in states if state.leader != state.replicas[0] or state.adding or state.removing)


def _copy(mapping: Mapping[K, V]) -> dict[K, V]:
    # `dict(view)` would look up each key, which takes ten times as long.
    return mapping.copy() if isinstance(mapping, MappingProxyType) else dict(mapping)

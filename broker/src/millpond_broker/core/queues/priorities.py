"""Decides which messages may have a priority in a topic with an ordered queue (rule Q8).

Each priority is a topic of its own, so nothing orders a key's messages across priorities.
`queues/priority_guard.py` and the coordinator of scheduled messages enforce this.
"""

from __future__ import annotations

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.settings import is_task_queue, queue_topic


def guarded_groups(image: MetadataImage, topic: TopicImage) -> list[str]:
    """Return the queues whose order may exclude priorities. A standby and a restore copy what their source
    has, and the owners of jobs order those across priorities (rule J21).
    """
    if topic.config.restoring or not image.role.is_primary:
        return []
    return [group for group in topic.queues if not is_task_queue(topic.name, group)]


def owner_of_priority(image: MetadataImage, topic_id: bytes) -> TopicImage | None:
    """Return the main topic of a priority topic; None for any other topic."""
    owner = queue_topic(image, topic_id, "")
    return None if owner is None or owner.topic_id == topic_id else owner


def excludes_priority(order: str, *, has_key: bool) -> bool:
    """Whether a queue with this order would run a message out of turn if that had a priority. Messages
    without a key go to any partition, so only `strict` orders them.
    """
    return order == "strict" or (order == "key" and has_key)


def excluding_group(image: MetadataImage, topic: TopicImage, *, has_key: bool) -> str | None:
    """Return one of the topic's queues whose settings exclude a message's priority, if there is any."""
    groups = guarded_groups(image, topic)
    return next((it for it in groups if excludes_priority(topic.queues[it].order, has_key=has_key)), None)


def check_priority(image: MetadataImage, topic: TopicImage, *, has_key: bool) -> None:
    """Raise InvalidRequest if the settings of one of the topic's queues exclude a message's priority."""
    if (group := excluding_group(image, topic, has_key=has_key)) is not None:
        raise InvalidRequest(
            reason=f"the queue {group!r} of {topic.name!r} has an order, and a message with a priority would"
            " run concurrently with earlier ones; omit the priority"
        )

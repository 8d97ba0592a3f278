"""Tells which topics, queues and settings are managed by apps, gateways or brokers themselves.

`millpond export` leaves these out of the file, and `millpond apply` does not change them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Final

from millpond.tasks.backends.names import app_in, app_of_queue
from millpond.wire.replies import is_built_in
from millpond_broker.core.cluster.companions import owner_of
from millpond_broker.core.metadata.image import MetadataImage

_OF_CELERY: Final = re.compile(r"(.+?)\.(queue-.*|exchange-.*|bindings|results)")


def within_tenant(name: str) -> str:
    """Return a name without its first part, which may be a tenant's prefix.

    Whether that tenant exists is not checked, because a tenant's topics stay when its last member leaves.
    """
    return name.partition(".")[2] or name


class Managers:
    """Knows who manages each topic.

    `of_mqtt` has the topics of the queues that were made over MQTT, and `TOPIC GROUP` for groups that were
    made over MQTT on other topics. `of_results` has the tables in which Celery keeps results.
    """

    def __init__(self, image: MetadataImage, of_mqtt: Collection[str], of_results: Collection[str]) -> None:
        self._image = image
        self._of_mqtt = of_mqtt
        self._of_results = of_results
        self._of_celery = {*_celery_namespaces(image)}

    def is_of_mqtt(self, topic: str, group: str) -> bool:
        """Whether MQTT's workers have made this group on a topic that the administrator manages."""
        return f"{topic} {group}" in self._of_mqtt or within_tenant(group) == "mqtt"

    def of(self, name: str) -> str | None:
        """Return who manages the topic of this name, whether or not it exists. None: the administrator."""
        image = self._image
        own = within_tenant(name)
        if name in image.topic_ids:
            owner = owner_of(image, image.topics[image.topic_ids[name]]).name
            if owner != name:
                return self.of(owner) or f"the topic {owner}"
            if name in self._of_mqtt:
                return "the MQTT gateway"
        if is_built_in(name) or is_built_in(own):
            return "gateways and clients"
        if app := app_in(name) or app_of_queue(name) or app_in(own) or app_of_queue(own):
            return f"the app {app}"
        found = _OF_CELERY.fullmatch(name)
        is_of_celery = found and (found[1] in self._of_celery or within_tenant(found[1]) == "celery")
        return "Celery" if is_of_celery or name in self._of_results else None


def _celery_namespaces(image: MetadataImage) -> Iterator[str]:
    """Yield Celery's namespaces. One is recognised by its table of bindings, or by a topic
    `NAMESPACE.queue-…` that has a queue whose group is named like the namespace.
    """
    for topic in image.topics.values():
        if found := _OF_CELERY.fullmatch(topic.name):
            is_queue = found[2].startswith("queue-") and found[1] in topic.queues
            if is_queue or (found[2] == "bindings" and topic.config.key_index == "true"):
                yield found[1]

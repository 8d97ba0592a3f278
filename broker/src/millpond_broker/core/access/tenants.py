"""Keeps a new tenant from taking over names that others use."""

from __future__ import annotations

from itertools import chain
from typing import Final

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.access.rules import TENANT, prefix_of
from millpond_broker.core.metadata.image import MetadataImage

OWN_PREFIXES: Final = ("celery", "kafka", "millpond", "mqtt", "tasks")
"""The SDK and the gateways create their topics under these."""


def check_starts_empty(image: MetadataImage, party: str) -> None:
    """Raise InvalidRequest if `party` is a new tenant whose prefix is in use."""
    if not party.startswith(TENANT) or party in image.access.rights.members:
        return
    tenant = party.removeprefix(TENANT)
    if tenant in OWN_PREFIXES:
        raise InvalidRequest(reason=f"millpond's own topics begin with {tenant!r}; choose another name")
    queues = (group for topic in image.topics.values() for group in topic.queues)
    names = chain(image.topic_ids, queues)
    taken = next((name for name in names if name.startswith(prefix_of(tenant))), None)
    if taken is not None:
        raise InvalidRequest(
            reason=f"the new {party} would take over {taken!r}. Choose another name, or hand over"
            f" all names that begin with {prefix_of(tenant)!r} with `millpond acl add-member --adopt`"
        )

"""The command that sets the cluster's role, and the fence around those who act for an earlier one (rule M1).

`apply` calls both.
"""

from __future__ import annotations

from dataclasses import replace

from millpond.wire.errors import MirrorFenced
from millpond_broker.core.metadata.commands import ID_BYTES, SetRole
from millpond_broker.core.metadata.image import STAGING_ID_PREFIX, ClusterRole, MetadataImage
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.topic_changes import with_topics


def set_role(image: MetadataImage, index: int, command: SetRole) -> tuple[MetadataImage, Applied]:
    """Set the role. A cluster that ceases to be a standby loses `__standby` in the same step."""
    before = image.role
    is_repeated = command.request_id != 0 and command.request_id == before.request_id
    if is_repeated:
        return image, Applied(before.since)
    check_since(before, command.replaces)
    role = ClusterRole(
        command.role, index, command.other_cluster_id, command.other_address, command.request_id
    )
    if role.is_standby:
        new_id = STAGING_ID_PREFIX + index.to_bytes(ID_BYTES - len(STAGING_ID_PREFIX))
        role = replace(role, staging_id=before.staging_id or new_id)
    elif before.staging_id in image.topics:
        image = with_topics(image, removed=[before.staging_id])
    return replace(image, role=role), Applied(index)


def check_since(role: ClusterRole, since: int) -> None:
    """Raise MirrorFenced unless the role was set at this version."""
    if since != role.since:
        raise MirrorFenced(role=role.name, since=role.since)

"""Sets the cluster's role, and gives a standby its topic `__standby` (rules M1 and M2).

`rpc/standby.py` is the caller. Each part of the broker reads in the metadata what the role means for it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from millpond.wire.errors import InvalidRequest, TopicExists
from millpond.wire.standby import ROLES
from millpond_broker.core.cluster.internal_topics import new_internal_topic, staging_topic
from millpond_broker.core.metadata.commands import ID_BYTES, SetRole
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.metadata.acting import acting_for, check_acting
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.replication.replica_manager import ReplicaManager

ADDRESS_CHARACTERS_MAX: Final = 1000
"""The limit for the other cluster's addresses, which are in the metadata and in every refusal."""


class Roles:
    """Changes the role of this broker's cluster."""

    def __init__(self, metadata: Proposing, partitions: ReplicaManager) -> None:
        self._metadata = metadata
        self._partitions = partitions

    async def set(self, command: SetRole) -> MetadataImage:
        """Set the role, and return an image that has it. The caller sets the time-out.

        Raises MirrorFenced if somebody else has set the role before or meanwhile, InvalidRequest,
        UnsupportedFormat, and as `Proposing.propose`.
        """
        _check_command(command)
        since = await self._metadata.propose(command)
        assert isinstance(since, int), "it is the result of the command"
        with acting_for(since, lambda: self._metadata.image):
            if self._metadata.image.role.is_standby:
                await self._create_staging_topic()
            await self._partitions.reached(self._metadata.image.version)
            check_acting()
        return self._metadata.image

    async def _create_staging_topic(self) -> None:
        image = self._metadata.image
        if image.role.staging_id not in image.topics:
            with suppress(TopicExists):  # an earlier attempt of the same call has created it
                await self._metadata.propose(new_internal_topic(image, staging_topic(image)))


def _check_command(command: SetRole) -> None:
    if command.role not in ROLES:
        raise InvalidRequest(reason=f"there is no role {command.role[:50]!r}, only {', '.join(ROLES)}")
    if len(command.other_cluster_id) not in (0, ID_BYTES):
        raise InvalidRequest(reason=f"the id of a cluster has {ID_BYTES} bytes")
    if len(command.other_address) > ADDRESS_CHARACTERS_MAX:
        raise InvalidRequest(reason=f"the addresses may have up to {ADDRESS_CHARACTERS_MAX} characters")

"""Deletes finished jobs from their queues before their retention, when the disk runs short (rule 73).

Only the queues of an app and of Celery are trimmed, and not if a consumer group reads the partition too.
`broker.py` decides when the disk is short.
"""

from __future__ import annotations

import logging
from typing import Final

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import MillpondError
from millpond.wire.jobs import celery_group_of, is_queue_of_app
from millpond_broker.observe.logs import event
from millpond_broker.queues.backlog import Backlogs
from millpond_broker.replication import deletion
from millpond_broker.replication.partition import Partition, State
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

LEADING_SECONDS_MIN: Final = 15.0
"""How long a broker must have led a partition before it trims it.

Coordinators ask a leader for the lag of each consumer group every five seconds. So after this time, a new
leader has learned whether a group reads its partition.
"""
GROUP_SECONDS: Final = 600.0
"""For how long after a coordinator has asked for a lag the partition counts as read by a group."""


class EarlyTrims:
    """Trims the settled jobs off the partitions that this broker leads. Call `tend` about once a second."""

    def __init__(self, partitions: ReplicaManager, backlogs: Backlogs, clock: Clock) -> None:
        self._partitions = partitions
        self._backlogs = backlogs
        self._clock = clock

    def tend(self) -> None:
        """Trim each queue of an app that is led here, and its dead letters, as far as they are settled."""
        for partition in self._partitions:
            if not self._may_trim(partition):
                continue
            end = self._backlogs.settled_end(partition)
            if end is None:
                continue
            try:
                deletion.trim_settled(partition, end, self._clock)
            except MillpondError as error:  # the next round tries again
                event(_log, logging.WARNING, "not_retained", log=str(partition.name), error=str(error))

    def _may_trim(self, partition: Partition) -> bool:
        if partition.state is not State.LEADING or not self._has_jobs(partition):
            return False
        now = self._clock.monotonic()
        knows_its_groups = now - partition.leading_since >= LEADING_SECONDS_MIN
        return knows_its_groups and now - partition.lag_asked_at >= GROUP_SECONDS

    def _has_jobs(self, partition: Partition) -> bool:
        """Whether a partition belongs to a queue of an app, to its dead letters, or to a queue of Celery."""
        topic = partition.name.topic
        if is_queue_of_app(topic.removesuffix(DEAD_LETTERS)):
            return True
        groups = [group for group, _ in self._backlogs.groups_of(partition.topic_id)]
        return celery_group_of(topic) in groups

"""Leaves a cluster event for each pause, resume, reset and skip of a consumer group (rule G12)."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from millpond.wire.errors import MillpondError
from millpond_broker.core.cluster.events import EVENTS_MAX
from millpond_broker.core.groups.requests import Pause, ResetPositions, Skip
from millpond_broker.core.groups.state import Group
from millpond_broker.core.metadata.commands import RecordGroupAction
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event

Action = Pause | ResetPositions | Skip

_log: Final = logging.getLogger(__name__)


def repairs_of(group: Group | None) -> object:
    """Return a value that changes with each action, unless that was repeated."""
    return group and (group.is_paused, group.reset_id, group.skips.copy())


class ActionEvents:
    """Proposes the events in order and in the background, since no action may wait for the metadata."""

    def __init__(self, metadata: Proposing) -> None:
        self._metadata = metadata
        self._waiting: asyncio.Queue[RecordGroupAction] = asyncio.Queue(EVENTS_MAX)

    def add(self, action: Action, principal: str) -> None:
        """Add the event of an action. Restored skips, and what a promotion copies, leave none."""
        if self._metadata.image.role.is_standby or (isinstance(action, Skip) and action.is_restored):
            return
        command = _command_for(action, principal)
        try:
            self._waiting.put_nowait(command)
        except asyncio.QueueFull:
            _log_unrecorded(command, "too many events are waiting")

    async def run(self) -> None:
        while True:
            command = await self._waiting.get()
            try:
                await self._metadata.propose(command)
            except MillpondError as error:
                _log_unrecorded(command, str(error))


def _command_for(action: Action, principal: str) -> RecordGroupAction:
    if isinstance(action, Pause):
        return RecordGroupAction(
            "group_paused" if action.is_paused else "group_resumed", action.group, principal
        )
    if isinstance(action, Skip):
        kind = "record_unskipped" if action.timestamp is None else "record_skipped"
        offsets = {action.partition: action.offset}
    else:
        kind, offsets = "group_reset", {key: it.next_offset for key, it in action.positions.items()}
    topic = min(action.topics.by_id[topic_id][0] for topic_id, _ in offsets)  # its priorities sort after it
    if len(offsets) > 1:
        return RecordGroupAction(kind, action.group, principal, topic)
    (((_, number), offset),) = offsets.items()
    return RecordGroupAction(kind, action.group, principal, topic, number, offset)


def _log_unrecorded(command: RecordGroupAction, reason: str) -> None:
    fields = {"kind": command.kind, "group": command.group, "principal": command.principal}
    event(_log, logging.WARNING, "event_not_recorded", reason=reason, **fields)

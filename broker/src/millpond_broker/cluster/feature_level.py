"""Records the cluster's feature level in the data directory, and checks a hold on that level (rule 74).

A version that does not know a level replays the command that raised it as a rejection, and so derives other
metadata from the same log. The recorded level makes that version refuse the directory instead.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from typing import Final

from millpond.wire.errors import InvalidConfig
from millpond.wire.feature_levels import FEATURE_LEVEL, PREVIOUS_LEVEL
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.commands import HOLD_VARIABLE, RaiseFeatureLevel
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.metadata.command_codec import decode
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.metadata.raft_log import Entry
from millpond_broker.observe.logs import event
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import Files
from millpond_broker.system import Blocking

_log: Final = logging.getLogger(__name__)

RECORD_BACKOFF: Final = Backoff.fixed(5.0)
"""The pause after the level could not be written."""


def record_before_append(files: Files, directory: DataDirectory, entries: Sequence[Entry]) -> None:
    """Durably record a level before the Raft log gets the command that raises it. Raises OSError."""
    if directory.feature_level == FEATURE_LEVEL:
        return
    for entry in entries:
        command = decode(entry.data).command
        if isinstance(command, RaiseFeatureLevel) and PREVIOUS_LEVEL <= command.level <= FEATURE_LEVEL:
            directory.note_feature_level(files, command.level)


async def record_rises(files: Files, directory: DataDirectory, metadata: Metadata, disk: Blocking) -> None:
    """Record and log each new level. Observers, and voters that get a snapshot, learn of it only here."""
    for level in range(max(PREVIOUS_LEVEL, directory.feature_level + 1), FEATURE_LEVEL + 1):
        await metadata.wait(partial(_has_reached, level))
        while directory.feature_level < level:
            try:
                await disk.run(partial(directory.note_feature_level, files, level))
            except OSError as error:
                event(_log, logging.WARNING, "feature_level_not_recorded", error=str(error))
                await asyncio.sleep(RECORD_BACKOFF.fixed_s)
        if not directory.is_new:  # a first start is no upgrade
            event(_log, logging.INFO, "feature_level_raised", feature_level=level)


def _has_reached(level: int, image: MetadataImage) -> bool:
    return image.feature_level >= level


def has_older_data(directory: DataDirectory) -> bool:
    """Whether the directory is from a cluster below PREVIOUS_LEVEL, at which this version cannot serve."""
    if directory.feature_level:
        return directory.feature_level < PREVIOUS_LEVEL
    return directory.starts is None  # a new directory has no level either


def peer_level_min(directory: DataDirectory) -> int:
    """Return the level that other brokers must state in a handshake."""
    is_final = has_older_data(directory) or directory.feature_level == FEATURE_LEVEL
    return FEATURE_LEVEL if is_final else PREVIOUS_LEVEL


def check_directory_allows_hold(hold: int | None, directory: DataDirectory) -> None:
    """Raise InvalidConfig unless a broker with this hold may start on the directory."""
    if hold is not None and has_older_data(directory):
        reason = f"cannot hold data from before level {PREVIOUS_LEVEL}, since a first start on it is final"
        raise InvalidConfig(key=HOLD_VARIABLE, reason=reason)
    check_hold(hold or FEATURE_LEVEL, directory.feature_level, may_rise=True)


def check_hold(hold: int, level: int, *, may_rise: bool) -> None:
    """Raise InvalidConfig unless `hold` is the cluster's level. A new cluster `may_rise` to it."""
    if level == hold or (level < hold and may_rise):
        return
    problem = "the level cannot go back" if level > hold else "that would raise the level"
    reason = f"is {hold}, but {problem}; set it to the current level, {level}"
    raise InvalidConfig(key=HOLD_VARIABLE, reason=reason)

"""Keeps the messages of the errors on which members have failed, only in memory (rule G15).

A message may quote its record. Since no disk has it, an erasure only has to drop it here.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from millpond_broker.core.groups.assignors import Partition
from millpond_broker.core.groups.requests import ReportFailure
from millpond_broker.core.groups.state import Group
from millpond_broker.core.metadata.image import MetadataImage

CHARACTERS_MAX: Final = 1000


class _Message(NamedTuple):
    offset: int
    text: str
    last_erasure: int
    """The topic's latest erasure when the message was reported."""


class FailureMessages:
    """The messages of one coordinator: at most one for each failure in its groups' state."""

    def __init__(self, groups: Mapping[str, Group], image: Callable[[], MetadataImage]) -> None:
        self._groups = groups
        self._image = image
        self._messages: dict[tuple[str, Partition], _Message] = {}

    def note(self, report: ReportFailure) -> None:
        """Keep the message of a report that was just decided, if the group has its failure."""
        topic = self._image().topics.get(bytes.fromhex(report.partition[0]))
        message = _Message(report.offset, report.message[:CHARACTERS_MAX], topic.last_erasure if topic else 0)
        if self._is_current(report.group, report.partition, message):
            self._messages[report.group, report.partition] = message

    def of(self, group: str, partition: Partition) -> str:
        """Return the message of a partition's failure, or an empty string if it is not known."""
        message = self._messages.get((group, partition))
        return message.text if message and self._is_current(group, partition, message) else ""

    def drop_outdated(self) -> None:
        self._messages = {key: it for key, it in self._messages.items() if self._is_current(*key, it)}

    def _is_current(self, name: str, partition: Partition, message: _Message) -> bool:
        """Whether the failure lasts, and no erasure of its topic has run since the report."""
        image, group = self._image(), self._groups.get(name)
        failure = None if group is None else group.failures.get(partition)
        topic = image.topics.get(bytes.fromhex(partition[0]))
        if failure is None or topic is None or failure.offset != message.offset:
            return False
        is_erasing = any(it.number == topic.last_erasure and it.waiting for it in image.erasures)
        return topic.last_erasure == message.last_erasure and not is_erasing

"""Finds out when a group with `stop="end"` has read everything, also in the partitions of other members."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final

from millpond._core.consumer.member import Member, Partition, Position
from millpond._core.consumer.reader import RecordReader
from millpond._core.consumer.share import Share

END_CHECK_S: Final = 0.1
"""How often a member asks whether the others have reached the end, too."""


class GroupEnd:
    """`changed` is called when the member has something to ask, and at the end."""

    def __init__(
        self, member: Member, share: Share, hand: RecordReader[Any, Any], changed: Callable[[], None]
    ) -> None:
        self.stops: dict[Partition, int] = {}
        """Where each partition ends that has something to read."""
        self.is_reached = False
        self._member = member
        self._share = share
        self._hand = hand
        self._changed = changed

    async def look(self) -> None:
        """Until the end is reached."""
        while not self.is_reached:
            if self._hand.finished and self._member.is_joined:
                others = [partition for partition in self.stops if partition not in self._share.reading]
                if others:
                    self._member.ask(others, self._see)
                    self._changed()
                else:
                    self._see({})
            await asyncio.sleep(END_CHECK_S)

    def _see(self, committed: Mapping[Partition, Position]) -> None:
        if self._hand.finished and all(
            partition in self._share.reading
            or (partition in committed and committed[partition].next_offset >= stop)
            for partition, stop in self.stops.items()
        ):
            self.is_reached = True
            self._changed()

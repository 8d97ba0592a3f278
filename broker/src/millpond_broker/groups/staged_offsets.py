"""Drops the offsets that aborted transactions have staged in consumer groups (rule 23).

The next member of a group waits until it is known whether staged offsets were committed. If a transaction
stays open for long, or the member that staged its offsets is lost, the group asks for the outcome.

Each coordinator in `groups/coordinator.py` runs one `StagedOffsets`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress

from millpond.wire.errors import MillpondError
from millpond_broker.coordinators.transaction_inquiry import POLL_SECONDS, Ask, TransactionInquiry
from millpond_broker.core.groups.requests import EndStaged
from millpond_broker.core.groups.state import Group
from millpond_broker.core.transactions.requests import Inquiry
from millpond_broker.system import Clock
from millpond_broker.ticks import next_tick


class StagedOffsets:
    """Watches the staged offsets of one coordinator's groups. `run` is its task."""

    def __init__(
        self, groups: Mapping[str, Group], clock: Clock, ask: Ask, serve: Callable[[None, EndStaged], None]
    ) -> None:
        """`groups`: a live view of the groups. `serve`: carries out a request."""
        self._groups = groups
        self._inquiry = TransactionInquiry(clock, ask)
        self._serve = serve
        self._expired_members: dict[tuple[str, str], None] = {}
        """The members whose sessions ended while their group had staged offsets, by group and member id."""

    def note_expired_members(self, group: str, members: Iterable[str]) -> None:
        """Note that these members' sessions have ended.

        Their transactions count as abandoned, so that their staged offsets do not hold up the next member.
        """
        if group in self._groups and self._groups[group].staged:
            self._expired_members |= {(group, member): None for member in members}

    async def run(self, next_change: Callable[[], Awaitable[None]]) -> None:
        """Drop the offsets of aborted transactions, until cancelled. `next_change` waits until the groups
        change.
        """
        while True:
            await next_tick(POLL_SECONDS)
            still_open = [
                Inquiry(
                    transaction, 0, group=name, is_abandoned=(name, staged.member) in self._expired_members
                )
                for name, group in self._groups.items()
                if group.staged
                for transaction, staged in group.staged.items()
            ]
            for aborted in await self._inquiry.find_aborted(still_open):
                with suppress(MillpondError):  # the next round asks about the transaction again
                    self._serve(None, EndStaged(aborted.group, aborted.transaction, is_committed=False))
            if not any(group.staged for group in self._groups.values()):
                self._expired_members.clear()
                await next_change()

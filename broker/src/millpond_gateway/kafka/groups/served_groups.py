"""The KIP-848 groups of one gateway, and the delegates of their members. `served` has the protocol.

Each `all_groups.AllGroups` has one `ServedGroups`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

import millpond
from millpond.errors import BrokerNotReady, MillpondError
from millpond.gateways import TopicView, group_delegate, view_of
from millpond_gateway.kafka.groups.group import OPEN_SECONDS
from millpond_gateway.kafka.groups.members import Code
from millpond_gateway.kafka.groups.patterns import matching_names
from millpond_gateway.kafka.groups.served import DelegateOptions, MemberDelegate, ServedGroup, ServedMember
from millpond_gateway.kafka.handlers.metadata import is_internal
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.tasks import Background

RETURN_SECONDS: Final = 30.0
"""How long members whose gateway has died keep their partitions while they look for another one."""
MEMBERS_MAX: Final = 5000
"""The limit of members in all groups of one credential. Each has a stream to a broker."""


class ServedGroups:
    """The KIP-848 groups of one credential. `takes_over`: whether members of another gateway may arrive."""

    def __init__(self, cluster: Cluster, background: Background, takes_over: Callable[[], bool]) -> None:
        self._cluster = cluster
        self._background = background
        self._takes_over = takes_over
        self._groups: dict[str, ServedGroup] = {}
        self._leaving: dict[tuple[str, str], asyncio.Task[None]] = {}
        """The tasks in which delegates are leaving, by group and member."""
        self._client: millpond.Client | None = None
        self._matched_in: Mapping[str, TopicView] = {}
        """The cluster's topics for which `_matches` was computed."""
        self._matches: dict[str, frozenset[str]] = {}
        """The topics in `_matched_in` that each pattern matches."""

    @property
    def active(self) -> Mapping[str, ServedGroup]:
        """The KIP-848 groups that have members, by name."""
        return {name: group for name, group in self._groups.items() if group.members}

    def find(self, name: str, member_id: str) -> ServedMember | None:
        """Return the member with this id in group `name`, or None."""
        group = self._groups.get(name)
        return None if group is None else group.members.get(member_id)

    def get_or_create(self, name: str, member_id: str, client: millpond.Client) -> ServedGroup | None:
        """Return a member's group, and create it if necessary. Returns None if a new member exceeds the
        limit.
        """
        self._client = client
        is_new = self.find(name, member_id) is None
        if is_new and sum(len(each.members) for each in self._groups.values()) >= MEMBERS_MAX:
            return None
        group = self._groups.get(name)
        if group is None:
            group = self._groups[name] = ServedGroup(_Delegates(self, name))
        return group

    async def wait_for_leaving_delegates(self, name: str) -> None:
        """Wait until the delegates that are leaving this group have left it."""
        if leaving := [task for (group, _), task in self._leaving.items() if group == name]:
            await asyncio.wait(leaving)

    def expire_and_hand_over(self, refusal: Callable[[str], Code]) -> None:
        """Drop members that have timed out, and hand over the groups that have moved to other gateways.
        `refusal` returns NONE for the name of a group that this gateway still coordinates.
        """
        for name, group in list(self._groups.items()):
            if refusal(name) is Code.NONE:
                group.expire_members()
            else:
                group.hand_over()
            if not group.members:
                del self._groups[name]

    def matching_topics(self, pattern: str) -> frozenset[str]:
        """Return the topics that a subscription pattern matches now, without internal ones."""
        if self._client is None:
            return frozenset()
        topics = view_of(self._client).topics
        if topics is not self._matched_in:
            self._matched_in = topics
            self._matches.clear()
        if pattern not in self._matches:
            names = (name for name in topics if not is_internal(name))
            self._matches[pattern] = matching_names(pattern, names)
        return self._matches[pattern]

    # --- delegates --------------------------------------------------------------------------------------

    @property
    def is_taking_over(self) -> bool:
        """Whether members of another gateway may still arrive."""
        return self._takes_over()

    async def open_delegate(self, name: str, opening: DelegateOptions) -> MemberDelegate:
        """Join a group for one of its members."""
        if (leaving := self._leaving.get((name, opening.member_id))) is not None:
            await asyncio.wait((leaving,))
        try:
            async with asyncio.timeout(OPEN_SECONDS):
                return await group_delegate(
                    await self._cluster.client(),
                    name,
                    session_timeout=RETURN_SECONDS,
                    on_change=opening.on_change,
                    member_id=opening.member_id,
                    is_returning=opening.is_returning,
                    topics=opening.topics,
                    assignor=opening.assignor,
                )
        except TimeoutError as error:
            if isinstance(error, MillpondError):
                raise
            raise BrokerNotReady(reason=f"group {name!r} cannot be joined now") from error

    def end_delegate(self, name: str, member_id: str, delegate: MemberDelegate, *, returns: bool) -> None:
        """Close a member's delegate in the background. With `returns`, the brokers keep its partitions until
        the member returns through another gateway.
        """
        key = name, member_id
        before = self._leaving.get(key)

        async def end() -> None:
            if before is not None:
                await asyncio.wait((before,))
            await (delegate.abandon() if returns else delegate.close())

        def forget_task(done: asyncio.Task[None]) -> None:
            if self._leaving.get(key) is done:
                del self._leaving[key]

        self._leaving[key] = task = self._background.start(end(), "kafka-member-end")
        task.add_done_callback(forget_task)


class _Delegates:
    """Opens and closes the delegates of one group's members, by calling `ServedGroups` with the group's
    name.
    """

    def __init__(self, groups: ServedGroups, name: str) -> None:
        self._groups = groups
        self._name = name

    @property
    def is_taking_over(self) -> bool:
        return self._groups.is_taking_over

    def matching_topics(self, pattern: str) -> frozenset[str]:
        return self._groups.matching_topics(pattern)

    async def open(self, opening: DelegateOptions) -> MemberDelegate:
        return await self._groups.open_delegate(self._name, opening)

    def end(self, member_id: str, delegate: MemberDelegate, *, returns: bool) -> None:
        self._groups.end_delegate(self._name, member_id, delegate, returns=returns)

"""The groups that a gateway coordinates, both classic and served ones.

Brokers have to know who calls, so each credential has its own `AllGroups`, with its own delegates. If clients
with different credentials use the same group name, the brokers divide the partitions between their delegates.

The handlers of groups and of transactions get their `AllGroups` from `groups_of`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from millpond.gateways import GroupDelegate, group_delegate
from millpond_gateway.kafka.calls import KafkaCall
from millpond_gateway.kafka.groups.generations import Generations
from millpond_gateway.kafka.groups.group import Delegate, Group
from millpond_gateway.kafka.groups.members import Code
from millpond_gateway.kafka.groups.served import is_kip848_member_id
from millpond_gateway.kafka.groups.served_groups import ServedGroups
from millpond_gateway.kafka.peers import Peers
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.tasks import Background

if TYPE_CHECKING:
    from millpond_gateway.kafka.gateway import Gateway

POLL_SECONDS: Final = 0.5
"""How often to check whether groups have moved to other gateways."""
TAKE_OVER_SECONDS: Final = 60.0
"""For how long members may still arrive from other gateways, after the set of gateways has changed."""
GROUPS_MAX: Final = 5000
"""The limit of classic groups with members for one credential. Each has a stream to a broker."""


class AllGroups:
    """The groups of the clients of one credential, which share a connection to the cluster."""

    def __init__(
        self,
        cluster: Cluster,
        peers: Peers,
        background: Background,
        warn: Callable[[str], None],
        generations: Generations,
    ) -> None:
        self._generations = generations
        self._warn = warn
        self._cluster = cluster
        self._peers = peers
        self._background = background
        self._groups: dict[str, Group] = {}
        self._ending: dict[str, asyncio.Task[None]] = {}
        """The tasks in which delegates are leaving their groups."""
        self._known_peers = peers.all
        self._loop = asyncio.get_running_loop()
        self._takes_over_until = self._loop.time() + TAKE_OVER_SECONDS
        self.served: Final = ServedGroups(cluster, background, lambda: self.is_taking_over)
        """The KIP-848 groups, in which the cluster assigns. They may have the same names as classic ones."""

    @property
    def is_taking_over(self) -> bool:
        """Whether members of another gateway may still arrive."""
        return self._loop.time() < self._takes_over_until

    @property
    def active(self) -> Mapping[str, Group]:
        """The classic groups that have members, or that members are joining."""
        return self._groups

    def check_coordinator(self, name: str) -> Code:
        """Return why this gateway does not coordinate a group, or NONE if it does."""
        if not name:
            return Code.INVALID_GROUP_ID
        return Code.NONE if self._peers.owns("group", name) else Code.NOT_COORDINATOR

    def find(self, name: str) -> Group | None:
        """Return the classic group of this name if it is active here, or None."""
        return self._groups.get(name)

    def is_non_member(self, name: str, member_id: str, generation: int) -> bool:
        """Whether a commit comes from a client that is not a member. Such a client usually sends a negative
        generation. With `group.protocol=consumer`, librdkafka sends a member id although it has never joined,
        and Kafka accepts that while the group is empty.
        """
        if generation >= 0 or not member_id:
            return generation < 0
        group = self.find(name)
        has_members = name in self.served.active or (group is not None and bool(group.machine.members))
        return is_kip848_member_id(member_id) and not has_members

    def delegate_of(self, name: str) -> Delegate | None:
        """Return any delegate that this gateway has in the group, or None."""
        group = self.find(name)
        if group is not None and group.delegate is not None:
            return group.delegate
        served = self.served.active.get(name)
        return None if served is None else served.any_delegate

    def get_or_create(self, name: str) -> Group | None:
        """Return a group, and create it if necessary. Returns None if there are too many."""
        group = self._groups.get(name)
        if group is None and len(self._groups) < GROUPS_MAX:

            async def open_delegate(on_change: Callable[[], None]) -> GroupDelegate:
                # Wait for the old delegate to leave, or it would divide the partitions with the new one.
                await self.wait_for_leaving_delegates(name)
                return await group_delegate(await self._cluster.client(), name, on_change=on_change)

            store = partial(self._generations.store, name)
            load = partial(self._generations.reset_id, name)
            group = Group(name, open_delegate, self._on_group_empty, self._warn, store, load_reset_id=load)
            self._groups[name] = group
        elif group is None:
            self._warn(f"Kafka group {name[:250]!r} has to wait: its credential has {GROUPS_MAX} groups here")
        return group

    def expect_returning_member(self, name: str, member_id: str, generation: int) -> Group | None:
        """Return the group if this is a member from another gateway that may rejoin, and otherwise None."""
        if not (member_id and self.is_taking_over) or is_kip848_member_id(member_id):
            return None
        group = self.get_or_create(name)
        return group if group is not None and group.expect_member(member_id, generation) else None

    async def is_in_stored_generation(self, name: str, member_id: str, generation: int) -> bool:
        """Whether this member comes from another gateway, and was in the latest generation that the group had
        there. That counts only until the group has a generation at this gateway.
        """
        group = self.find(name)
        if not self.is_taking_over or (group is not None and group.machine.has_begun):
            return False
        return await self._generations.includes(name, generation, member_id)

    async def wait_for_leaving_delegates(self, name: str) -> None:
        """Wait until the delegates that are leaving this group have left it. After its last member has gone,
        the group is then empty for the brokers too.
        """
        if (leaving := self._ending.get(name)) is not None:
            await asyncio.wait((leaving,))
        await self.served.wait_for_leaving_delegates(name)

    def _on_group_empty(self, group: Group) -> None:
        if self._groups.get(group.name) is group:
            self._end_group(group, Code.UNKNOWN_MEMBER_ID)

    def _end_group(self, group: Group, code: Code) -> None:
        """Dismiss a group's members, and close its delegate in the background."""
        name = group.name
        del self._groups[name]
        is_over = code is not Code.NOT_COORDINATOR and group.machine.has_begun
        group.dismiss(code)
        before = self._ending.get(name)

        async def close() -> None:
            if before is not None:
                await asyncio.wait((before,))
            await group.close()
            if is_over:
                await self._generations.forget(name)

        def forget_task(done: asyncio.Task[None]) -> None:
            if self._ending.get(name) is done:
                del self._ending[name]

        self._ending[name] = task = self._background.start(close(), "kafka-group-end")
        task.add_done_callback(forget_task)

    async def watch(self) -> None:
        """Until the connection to the cluster stops: give up the groups that have moved to other gateways,
        and expire the members of served groups. Then give up all groups.
        """
        while not self._cluster.stopping.is_set():
            if self._peers.all != self._known_peers:
                self._known_peers = self._peers.all
                self._takes_over_until = self._loop.time() + TAKE_OVER_SECONDS
            for group in [group for name, group in self._groups.items() if self.check_coordinator(name)]:
                self._end_group(group, Code.NOT_COORDINATOR)
            self.served.expire_and_hand_over(self.check_coordinator)
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS):
                    await self._cluster.stopping.wait()
        for group in list(self._groups.values()):
            self._end_group(group, Code.NOT_COORDINATOR)
        self.served.expire_and_hand_over(lambda _: Code.NOT_COORDINATOR)


class _GroupsByCredential:
    """The gateway's `AllGroups`, one for each credential."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._by_cluster: dict[Cluster, AllGroups] = {}
        self._generations = Generations(gateway.clusters, gateway.refusals.warn)

    def of(self, cluster: Cluster) -> AllGroups:
        groups = self._by_cluster.get(cluster)
        if groups is None:
            background = self._gateway.background
            groups = self._by_cluster[cluster] = AllGroups(
                cluster, self._gateway.peers, background, self._gateway.refusals.warn, self._generations
            )
            background.start(self._watch_groups(cluster, groups), "kafka-groups")
        return groups

    async def _watch_groups(self, cluster: Cluster, groups: AllGroups) -> None:
        try:
            await groups.watch()
        finally:
            del self._by_cluster[cluster]


def groups_of(call: KafkaCall) -> AllGroups:
    """Return the groups of the credential with which a request was sent."""
    return call.gateway.part(_GroupsByCredential).of(call.caller.cluster)

"""A coordinator of groups whose log commits at once."""

from __future__ import annotations

from millpond.wire.errors import MillpondError
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.coordination import Coordinator, CoordinatorCall, load, slices
from millpond_broker.core.groups.machine import GroupMachine
from millpond_broker.core.groups.requests import Confirm, Join, Rebalance, Topic, Topics


def topics(version=1, /, **partitions):
    """One version of the metadata: numbers of partitions by topic name."""
    return Topics(
        version,
        {name: Topic(f"{name}-id", count) for name, count in partitions.items()},
    )


def remade(metadata, name, partitions, made="again"):
    """The next version, in which a topic of this name is another one."""
    by_name = {**metadata.by_name, name: Topic(f"{name}-{made}", partitions)}
    return Topics(metadata.version + 1, by_name)


class Host:
    """`told`: the effects of the last request."""

    def __init__(self):
        self.machine = GroupMachine()
        self.records = []
        self.told = []
        self.now_ms = 1_000_000
        self._coordinator = Coordinator(self.machine, self._append, lambda: FEATURE_LEVEL)

    def _append(self, records):
        self.records += records
        return len(self.records)

    @property
    def groups(self):
        return self.machine.state.groups

    def ask(self, request):
        """The reply, raised if it is an error."""
        self._coordinator.serve([CoordinatorCall(None, request)], self.now_ms)
        (answer,) = self._coordinator.committed(len(self.records))
        self.told = list(answer.effects)
        if isinstance(answer.reply, MillpondError):
            raise answer.reply
        return answer.reply

    def join(self, *members, group="g", to=("t",), **options):
        """Members that are there already subscribe to something else."""
        for member in members:
            is_there = group in self.groups and member in self.groups[group].members
            self.ask(Join(group, member, tuple(to), is_returning=is_there, **options))

    def rebalance(self, metadata, group="g"):
        assert self.ask(Rebalance(group, metadata))
        return self.told

    def settle(self, metadata, group="g"):
        """Every member confirms what it is asked for, until nothing moves."""
        self.rebalance(metadata, group)
        while self.groups[group].revoked:
            for member, revoked in list(self.groups[group].revoked.items()):
                self.ask(Confirm(group, member, self.groups[group].epoch, list(revoked)))

    def held(self, group="g"):
        """Partitions by member, as "topic id:number"."""
        by_member = {member: [] for member in self.groups[group].members}
        for (topic_id, number), holding in sorted(self.groups[group].held.items()):
            by_member[holding.member].append(f"{topic_id.partition('-')[0]}:{number}")
        return by_member

    def reloaded(self):
        """A new coordinator's machine, loaded from the whole log."""
        machine = GroupMachine()
        load(machine, self.records)
        return machine

    def from_snapshot(self):
        machine = GroupMachine()
        for records in slices(self.machine, bytes_max=200):
            load(machine, records)
        return machine

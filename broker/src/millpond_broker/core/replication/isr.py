"""The in-sync replicas of a partition from the leader's point of view: the ISR in the metadata, and requested
changes.

This is the part of the leader that deals with the controller (rules 6 and 10 to 13). It does not know any
offsets.

    committed.isr <= maximal: every replica that may be in the controller's ISR limits the high watermark
    one change is requested at a time; it ends when the metadata show a later partition epoch
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from millpond_broker.core.metadata.commands import InSyncMember
from millpond_broker.core.metadata.image import BrokerState, MetadataImage, PartitionImage, TopicImage

ASK_AGAIN_MS: Final = 1000
"""The interval after which an unanswered change is requested again: short enough if the controller was
replaced, and long enough if it is overloaded."""


class IsrEligibility(NamedTuple):
    """A broker's epoch and whether it may join an ISR, according to the metadata."""

    broker_epoch: int
    may_join: bool
    """Whether it is neither fenced nor stopping."""


@dataclass(frozen=True, slots=True)
class Committed:
    """The replicas and the ISR of a partition in one version of the committed metadata.

    The leader is in the ISR, which is a subset of the replicas. Replicas without an entry in `brokers` have
    never registered.
    """

    partition_epoch: int
    replicas: frozenset[int]
    isr: frozenset[int]
    min_insync: int
    """The effective minimum ISR: that of the topic, limited to the number of replicas."""
    brokers: Mapping[int, IsrEligibility]
    has_elr: bool = False
    """Whether replicas outside the ISR may be elected, so that nothing may be committed (rule 13)."""
    slow: frozenset[int] = frozenset()
    """The replicas with slow disks, which can join the ISR only if commits wait for them (rule 54)."""
    avoided: frozenset[int] = frozenset()
    """Those of them that are in the ISR only while it needs them. A reassignment needs all of its target."""
    unhealthy: frozenset[int] = frozenset()
    """The brokers that do not make a slow replica needless: they are slow too, stopping or unable to write.
    """
    adding: int = 0
    """How many of the replicas a reassignment is adding."""

    def is_enough(self, members: frozenset[int]) -> bool:
        """Whether these can do without slow replicas: the healthy ones are a majority, and the minimum."""
        majority = (len(self.replicas) - self.adding) // 2 + 1
        return len(members - self.unhealthy) >= max(self.min_insync, majority)

    @classmethod
    def of(
        cls,
        topic: TopicImage,
        state: PartitionImage,
        image: MetadataImage,
        slow: frozenset[int] = frozenset(),
        unhealthy: frozenset[int] = frozenset(),
    ) -> Committed:
        """Return the metadata of one partition from an image. `slow`: the brokers with slow disks."""
        if slow:
            slow = slow.intersection(state.replicas if topic.config.flush == "commit" else ())
        brokers = {
            member: IsrEligibility(broker.epoch, may_join=broker.state is BrokerState.RUNNING)
            for member in state.replicas
            if (broker := image.brokers.get(member)) is not None
        }
        return cls(
            partition_epoch=state.partition_epoch,
            replicas=frozenset(state.replicas),
            isr=frozenset(state.isr),
            min_insync=topic.min_insync_of(len(state.replicas)),
            brokers=brokers,
            has_elr=bool(state.elr),
            slow=slow,
            avoided=slow.intersection(state.removing) if state.adding or state.removing else slow,
            unhealthy=unhealthy,
            adding=len(state.adding) if slow else 0,
        )


class Member(NamedTuple):
    """One incarnation (start) of a broker."""

    broker_id: int
    broker_epoch: int


@dataclass(frozen=True, slots=True)
class WantedIsr:
    """An ISR to request from the controller."""

    leader_epoch: int
    partition_epoch: int
    """The partition epoch on which the request is based. The controller refuses it in any other."""
    isr: tuple[InSyncMember, ...]
    unseated: tuple[int, ...] = ()
    """Members that leave without all records that they had acknowledged, and must not enter the ELR either
    (rule 37)."""


class AlterOutcome(enum.Enum):
    """The result of a request to the controller (rule 11)."""

    ACCEPTED = "accepted"
    """The metadata will show the change, which takes effect only then."""
    INELIGIBLE = "ineligible"
    """A member may not join."""
    REFUSED = "refused"
    """The metadata have changed since, or there is another leader; they will show it."""
    UNKNOWN = "unknown"
    """There was no answer, or it did not come from the controller."""


@dataclass(slots=True)
class _PendingIsrChange:
    wanted: WantedIsr
    joining: frozenset[int]
    ask_at_ms: int
    asked: int = 1
    """How often the change was requested. Each of these requests may still be in progress."""
    is_settled: bool = False
    """Whether the metadata will show the result, so that requesting the change again would be useless."""


class InSync:
    """The ISR during one leadership, and the change of it that is being requested from the controller."""

    def __init__(self, me: Member, leader_epoch: int, committed: Committed) -> None:
        assert me.broker_id in committed.isr, "a leader is in sync with itself"
        self.me: Final = me
        self.leader_epoch: Final = leader_epoch
        self.committed = committed
        self._pending: _PendingIsrChange | None = None
        # All members of the controller's ISR, now or as soon as a request is applied: the committed ISR and
        # the requested new members. It shrinks only when the metadata show that it may (rules 6 and 10).
        self.maximal = committed.isr
        # No new members are requested before this time, since the controller has newer information about a
        # broker.
        self._joining_from_ms: int | None = None

    @property
    def is_asking(self) -> bool:
        """Whether a request to change the ISR is in progress. Further ones have to wait."""
        return self._pending is not None

    @property
    def has_enough(self) -> bool:
        """Whether the committed ISR reaches the effective minimum (rules 6 and 8)."""
        return len(self.committed.isr) >= self.committed.min_insync

    def is_eligible(self, broker_id: int, broker_epoch: int) -> bool:
        """Whether a replica may join according to the metadata (rule 10)."""
        standing = self.committed.brokers.get(broker_id)
        return (
            broker_id in self.committed.replicas
            and standing is not None
            and standing.may_join
            and standing.broker_epoch == broker_epoch
        )

    def is_avoided(self, broker_id: int) -> bool:
        """Whether a replica is slow, and the ISR is large enough without it (rule 54)."""
        committed = self.committed
        return broker_id in committed.avoided and committed.is_enough(committed.isr)

    def commit(self, committed: Committed) -> None:
        """Apply newer metadata."""
        before = self.committed
        assert committed.partition_epoch >= before.partition_epoch, "metadata does not go back"
        assert self.me.broker_id in committed.isr, "a leader is in sync with itself"
        self.committed = committed
        self._joining_from_ms = None
        if committed.partition_epoch > before.partition_epoch:
            # The request was based on an older partition epoch, so it was applied, or never will be.
            self._clear_pending_change()
        else:
            assert committed.isr == before.isr, "an ISR changes with its partition epoch"

    def want(
        self,
        joining: Collection[InSyncMember],
        leaving: Collection[int],
        unseated: Collection[int],
        now_ms: int,
        *,
        clears_elr: bool = False,
    ) -> WantedIsr | None:
        """Return the ISR to request from the controller, if a change is needed and none is in progress. With
        `clears_elr`, even an unchanged one is requested.
        """
        if self._pending is not None:
            return None
        if self._joining_from_ms is not None and now_ms < self._joining_from_ms:
            joining = ()
        isr = self.committed.isr
        assert self.me.broker_id not in leaving, "a leader resigns otherwise"
        if not joining and not leaving and not clears_elr:
            return None
        members = [*joining, *(self._member_with_epoch(member) for member in isr - set(leaving))]
        wanted = WantedIsr(
            leader_epoch=self.leader_epoch,
            partition_epoch=self.committed.partition_epoch,
            isr=tuple(sorted(members, key=lambda member: member.broker_id)),
            unseated=tuple(sorted(unseated)),
        )
        ids = frozenset(member.broker_id for member in joining)
        self._pending = _PendingIsrChange(wanted, ids - isr, now_ms + ASK_AGAIN_MS)
        self.maximal = isr | self._pending.joining
        return wanted

    def answered(self, wanted: WantedIsr, outcome: AlterOutcome, now_ms: int) -> WantedIsr | None:
        """Handle the controller's answer. Return another request if one is needed (rule 11).

        The request may have been sent several times by `tick`, and each of them could still be applied.
        """
        pending = self._pending
        if pending is None or wanted != pending.wanted:
            return None  # the metadata have already shown the result
        if outcome is AlterOutcome.ACCEPTED:
            pending.is_settled = True
        elif outcome is AlterOutcome.INELIGIBLE and pending.joining:
            self._joining_from_ms = now_ms + ASK_AGAIN_MS
            if pending.asked == 1:
                self._clear_pending_change()
            else:
                # One of the other requests could still add the member. Request a change that changes nothing:
                # its new partition epoch invalidates them. Until that is visible, the member counts.
                return self._request_again(
                    replace(wanted, isr=self._committed_members(), unseated=()), now_ms
                )
        return None

    def tick(self, now_ms: int) -> WantedIsr | None:
        """Return a request to repeat after it had no result for a while. Its partition epoch ensures that it
        is not applied twice.
        """
        pending = self._pending
        if pending is None or pending.is_settled or now_ms < pending.ask_at_ms:
            return None
        return self._request_again(pending.wanted, now_ms)

    def _request_again(self, wanted: WantedIsr, now_ms: int) -> WantedIsr:
        assert self._pending is not None, "something is asked for"
        self._pending.wanted = wanted
        self._pending.asked += 1
        self._pending.ask_at_ms = now_ms + ASK_AGAIN_MS
        return wanted

    def _clear_pending_change(self) -> None:
        self._pending = None
        self.maximal = self.committed.isr

    def _committed_members(self) -> tuple[InSyncMember, ...]:
        return tuple(map(self._member_with_epoch, sorted(self.committed.isr)))

    def _member_with_epoch(self, member: int) -> InSyncMember:
        """Return a member with the broker epoch from the metadata.

        A member of the ISR has not been fenced since that registration (rule 12).
        """
        if member == self.me.broker_id:
            return InSyncMember(*self.me)
        return InSyncMember(member, self.committed.brokers[member].broker_epoch)

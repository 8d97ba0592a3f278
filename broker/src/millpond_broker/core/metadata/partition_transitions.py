"""The changes of one partition when brokers join, fail, fall behind or lose records (rules 11 and 13 to 15).

These are pure functions from one `PartitionImage` to the next. They maintain these invariants:

- All members of the ISR and the ELR have all acknowledged records, unless a loss is recorded for them
  (`cuts`) or they are `unverified`.
- A new leader has the whole log of such a member, or its epoch is marked as recovering.
- An unchanged partition is returned as the same object, by which callers and readers detect changes.

A replica's *seat* is its ISR or ELR membership. An *unseated* replica is in neither the ISR nor the
eligible leader replicas (ELR). Parameters named `alive` have the ids of the running brokers, and `min_insync`
is the effective minimum of the partition (rule 6).

These functions apply from feature level 2 on.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import replace

from millpond_broker.core.metadata.commands import Assignment, TruncationReport
from millpond_broker.core.metadata.image import BrokerImage, PartitionImage, Truncation

Members = tuple[int, ...]

# --- leaders (rule 14) -----------------------------------------------------------------------------------


def next_leader(old: PartitionImage, alive: Container[int], *, but: int | None = None) -> int | None:
    """Return the leader that a clean leader election would choose, or None if no suitable replica runs
    (rule 14).

    It is the first running member of the ISR, in the order of the replicas. Without an ISR, it is the first
    running trusted member of the ELR. The broker `but` is never chosen.
    """
    if old.is_offline:
        return None
    return _first_live_candidate(old, old.isr or trusted_members(old, old.elr), alive, but)


def trusted_members(old: PartitionImage, members: Members) -> Members:
    """Return those of the members that have neither reported a loss nor are unverified."""
    return tuple([member for member in _untruncated_members(old, members) if member not in old.unverified])


def are_logs_wanted(partition: PartitionImage, min_insync: int) -> bool:
    """Whether the replicas are to report their logs to the controller, for a comparison (rules 50 and 51).
    Nothing is committed while they do (rule 6).
    """
    if partition.unverified or partition.is_offline:
        return True
    return 0 < len(partition.isr) < min_insync


def _unverified_of(old: PartitionImage, elr: Members) -> Members:
    """Return the unverified members that are still in the new ELR."""
    if not old.unverified:
        return ()
    return tuple(member for member in old.unverified if member in elr)


def _latest_leader(old: PartitionImage) -> int | None:
    """Return the current leader, or the last one if there is none."""
    return old.last_leader if old.leader is None else old.leader


def _untruncated_members(old: PartitionImage, members: Members) -> Members:
    """Return those of the members that have reported no loss."""
    if not old.cuts:
        return members
    truncated = [cut.broker_id for cut in old.cuts]
    return tuple(member for member in members if member not in truncated)


def _first_live_candidate(
    old: PartitionImage, candidates: Members, alive: Container[int], but: int | None = None
) -> int | None:
    for member in old.replicas:
        if member == but:
            continue
        if member in candidates and member in alive:
            return member
    return None


def with_clean_leader(old: PartitionImage, leader: int, min_insync: int) -> PartitionImage:
    """Return the partition with a leader that has all acknowledged records, in the next leader epoch. A
    leader from outside the ISR becomes the ISR.
    """
    return _with_new_leader(old, leader, min_insync, old.partition_epoch + 1)


def _with_new_leader(
    old: PartitionImage, leader: int, min_insync: int, partition_epoch: int
) -> PartitionImage:
    isr = old.isr if leader in old.isr else (leader,)
    elr = _next_elr(old, isr, min_insync)
    return PartitionImage(
        leader=leader,
        leader_epoch=old.leader_epoch + 1,
        partition_epoch=partition_epoch,
        replicas=old.replicas,
        isr=isr,
        elr=elr,
        unverified=_unverified_of(old, elr),
        recovering_epoch=old.recovering_epoch,
        unverified_epoch=old.unverified_epoch,
        adding=old.adding,
        removing=old.removing,
        throttle=old.throttle,
        floors=old.floors,
    )


def with_compared_leader(old: PartitionImage, leader: int, min_insync: int) -> PartitionImage:
    """Return the partition with the leader that has won a comparison of logs (rule 50). Members that have
    reported losses leave the ELR.
    """
    new = with_clean_leader(old, leader, min_insync)
    elr = _untruncated_members(old, new.elr)
    return replace(new, elr=elr, unverified=_unverified_of(old, elr))


def with_recovering_leader(old: PartitionImage, leader: int) -> PartitionImage:
    """Return the partition with a leader that may lack acknowledged records. Its log becomes authoritative:
    the ELR is cleared, and reported losses are settled.
    """
    return PartitionImage(
        leader=leader,
        leader_epoch=old.leader_epoch + 1,
        partition_epoch=old.partition_epoch + 1,
        replicas=old.replicas,
        isr=(leader,),
        recovering_epoch=old.leader_epoch + 1,
        adding=old.adding,
        removing=old.removing,
        throttle=old.throttle,
        floors=old.floors,
    )


def with_leader_if_possible(old: PartitionImage, alive: Container[int], min_insync: int) -> PartitionImage:
    """Return the partition with a leader if it has none and one can be elected."""
    if old.leader is not None:
        return old
    leader = next_leader(old, alive)
    if leader is None:
        return old
    return with_clean_leader(old, leader, min_insync)


def after_resignation(
    old: PartitionImage, broker_id: int, alive: Container[int], min_insync: int
) -> PartitionImage:
    """Return the partition after its leader resigns (rule 40). Another replica leads, or the same one in the
    next epoch if there is no other.
    """
    assert old.leader == broker_id, "who resigns leads"
    if next_leader(old, alive, but=broker_id) is not None:
        # It leaves the ISR too, until its disk works again. As the preferred leader, it would otherwise get
        # the partition back immediately.
        return without_isr_member(old, broker_id, alive, min_insync)
    if broker_id in alive:
        return with_clean_leader(old, broker_id, min_insync)
    return replace(old, leader=None, last_leader=broker_id, partition_epoch=old.partition_epoch + 1)


# --- members (rules 11 and 13) ---------------------------------------------------------------------------


def _next_elr(old: PartitionImage, isr: Members, min_insync: int, unseated: Members = ()) -> Members:
    """Return the ELR that goes with a new ISR (rule 13).

    It is empty if enough members are in sync. Otherwise it has the members of the old ISR and ELR that are
    neither in the new ISR nor `unseated`.
    """
    if len(isr) >= min_insync:
        return ()
    seated = (*old.isr, *old.elr)
    excluded = (*isr, *unseated)
    return tuple([member for member in old.replicas if member in seated and member not in excluded])


def with_isr(old: PartitionImage, isr: Members, unseated: Members, min_insync: int) -> PartitionImage:
    """Return the partition with the ISR that its leader requested. Even an unchanged ISR creates a new
    partition epoch, by which a leader invalidates its earlier requests (`IsrTracker.answered`).
    """
    ordered = tuple([member for member in old.replicas if member in isr])
    elr = _next_elr(old, ordered, min_insync, unseated)
    floors = old.floors
    if floors:  # a replica that has joined the ISR needs no floor
        floors = tuple((member, epoch) for member, epoch in floors if member not in ordered)
    return PartitionImage(
        leader=old.leader,
        leader_epoch=old.leader_epoch,
        partition_epoch=old.partition_epoch + 1,
        replicas=old.replicas,
        isr=ordered,
        elr=elr,
        unverified=_unverified_of(old, elr),
        recovering_epoch=old.recovering_epoch,
        unverified_epoch=old.unverified_epoch,
        adding=old.adding,
        removing=old.removing,
        throttle=old.throttle,
        floors=floors,
    )


def without_isr_member(
    old: PartitionImage, broker_id: int, alive: Container[int], min_insync: int, *, unseated: bool = False
) -> PartitionImage:
    """Remove a broker from the ISR, and elect another leader if it led. It stays eligible by rule 13.

    An `unseated` broker leaves the ELR as well. If it is the last member of both, the partition goes offline
    instead (rule 15). Unseating a replica that is in neither also counts as a change: its leader may be
    asking to add it to the ISR, based on its previous log.
    """
    if broker_id not in old.isr:
        can_be_unseated = broker_id in old.replicas and bool(old.isr or old.elr)
        if not (unseated and can_be_unseated):
            return old
    isr = tuple([member for member in old.isr if member != broker_id])
    elr = _next_elr(old, isr, min_insync, (broker_id,) if unseated else ())
    if not isr and not elr:
        was_last_member = broker_id in old.isr or broker_id in old.elr
        if was_last_member:
            return _taken_offline(old, broker_id)

    leader = old.leader
    leader_epoch = old.leader_epoch
    last_leader = old.last_leader
    if leader is None or leader == broker_id:
        last_leader = _latest_leader(old)
        leader = _first_live_candidate(old, isr or trusted_members(old, elr), alive)
    if leader is not None and leader != old.leader:  # a leader election
        leader_epoch += 1
        last_leader = None
        if not isr:  # the leader comes from the ELR, and becomes the ISR
            isr = (leader,)
            if min_insync <= 1:
                elr = ()
            else:
                elr = tuple([member for member in elr if member != leader])

    floors = old.floors
    if unseated:
        floors = _with_floors(old, (broker_id,))
    cuts: tuple[Truncation, ...] = ()
    if leader is None:  # a leader's log settles all reported losses
        cuts = _truncations_of(old, elr)
    return PartitionImage(
        leader=leader,
        leader_epoch=leader_epoch,
        partition_epoch=old.partition_epoch + 1,
        replicas=old.replicas,
        isr=isr,
        elr=elr,
        unverified=_unverified_of(old, elr),
        last_leader=last_leader,
        recovering_epoch=old.recovering_epoch,
        unverified_epoch=old.unverified_epoch,
        adding=old.adding,
        removing=old.removing,
        throttle=old.throttle,
        floors=floors,
        cuts=cuts,
    )


def _with_floors(old: PartitionImage, members: Members) -> tuple[tuple[int, int], ...]:
    """Return floors that invalidate these members' fetch positions, up to this partition epoch."""
    floors = dict(old.floors) | dict.fromkeys(members, old.partition_epoch + 1)
    return tuple(sorted(floors.items()))


def _taken_offline(old: PartitionImage, broker_id: int) -> PartitionImage:
    """Return the partition offline, with only this broker in the ELR, which cannot serve its log."""
    if old.is_offline:
        return old
    return replace(
        old,
        leader=None,
        partition_epoch=old.partition_epoch + 1,
        isr=(),
        elr=(broker_id,),
        last_leader=_latest_leader(old),
        cuts=_truncations_of(old, (broker_id,)),
        unverified=_unverified_of(old, (broker_id,)),
        is_offline=True,
    )


def with_cleared_elr(old: PartitionImage) -> PartitionImage:
    """Clear the ELR after a change of the minimum ISR, below feature level 11 (rule 13). Without an ISR the
    ELR stays: nothing is committed until a member leads again, and no other replica has all acknowledged
    records.
    """
    if not old.isr or not old.elr:
        return old
    return replace(old, elr=(), partition_epoch=old.partition_epoch + 1)


# --- losses at startup (rule 15) -------------------------------------------------------------------------


def _truncations_of(old: PartitionImage, elr: Members) -> tuple[Truncation, ...]:
    """Return the reported losses of the members that are still in the new ELR."""
    if not old.cuts:
        return ()
    return tuple(cut for cut in old.cuts if cut.broker_id in elr)


def _remove_from_elr(old: PartitionImage, members: Container[int]) -> PartitionImage:
    """Remove members from the ELR. If none are left, remember the last leader (rule 14)."""
    elr = tuple(member for member in old.elr if member not in members)
    if elr == old.elr:
        return old
    last_leader = old.last_leader
    is_nobody_left = not elr and not old.isr
    if is_nobody_left and last_leader not in old.replicas:
        last_leader = old.elr[0]
    return replace(
        old,
        elr=elr,
        cuts=_truncations_of(old, elr),
        unverified=_unverified_of(old, elr),
        last_leader=last_leader,
        is_offline=False,
        partition_epoch=old.partition_epoch + 1,
    )


def after_unclean_stop(old: PartitionImage, broker_id: int) -> PartitionImage:
    """Mark a member of the ELR as unverified, unless there is no other log to compare with (rule 50)."""
    if broker_id not in old.elr or broker_id in old.unverified:
        return old
    if len(old.replicas) == 1:
        return old
    unverified = tuple(sorted((*old.unverified, broker_id)))
    return replace(old, unverified=unverified, partition_epoch=old.partition_epoch + 1)


def after_power_loss(old: PartitionImage, broker_id: int) -> PartitionImage:
    """Record that a member of the ELR has lost its power while no replica stayed in sync (rule 50)."""
    next_epoch = old.leader_epoch + 1
    if old.isr or broker_id not in old.elr:
        return old
    if old.unverified_epoch == next_epoch:
        return old  # recorded already
    return replace(old, unverified_epoch=next_epoch, partition_epoch=old.partition_epoch + 1)


def as_one_change(old: PartitionImage, new: PartitionImage) -> PartitionImage:
    """Count several steps from `old` to `new` as one partition epoch."""
    epoch = old.partition_epoch + 1
    if new.partition_epoch > epoch:
        return replace(new, partition_epoch=epoch)
    return new


def after_registration(
    old: PartitionImage,
    broker_id: int,
    report: TruncationReport | None,
    brokers: Mapping[int, BrokerImage],
    *,
    lost_seat: bool,
) -> PartitionImage:
    """Return the partition after a fenced broker has registered again. `brokers` already has the new
    incarnation.

    With `lost_seat`, the broker leaves the ELR: the topic has flush=interval, and its last stop was unclean.
    `report` has the losses that its recovery has found. It replaces an earlier report of the broker; without
    it, an earlier report stays until it is settled.
    """
    if broker_id not in old.elr:
        return old
    if lost_seat:
        return _remove_from_elr(old, (broker_id,))
    cuts = old.cuts
    if report is not None:
        other_cuts = [cut for cut in old.cuts if cut.broker_id != broker_id]
        new_cut = Truncation(broker_id, report.last_epoch, report.end)
        cuts = tuple(sorted([*other_cuts, new_cut], key=lambda cut: cut.broker_id))
    if cuts:
        has_intact_copy = bool(old.isr) or _has_registered_intact_member(old, cuts, brokers)
        if has_intact_copy:
            return _remove_from_elr(old, [cut.broker_id for cut in cuts])
    if cuts == old.cuts and not old.is_offline:
        return old
    # The broker has just recovered, and reports again if its log is still damaged.
    return replace(old, partition_epoch=old.partition_epoch + 1, cuts=cuts, is_offline=False)


def _has_registered_intact_member(
    old: PartitionImage, cuts: tuple[Truncation, ...], brokers: Mapping[int, BrokerImage]
) -> bool:
    """Whether a trusted ELR member has registered, and was not fenced since."""
    doubted = [*(cut.broker_id for cut in cuts), *old.unverified]
    for member in old.elr:
        if member in doubted:
            continue
        broker = brokers.get(member)
        if broker is not None and not broker.is_lost:
            return True
    return False


def with_losses_settled(old: PartitionImage, brokers: Mapping[int, BrokerImage]) -> PartitionImage:
    """Remove ELR members that lost records, once an intact one has registered and was not fenced since."""
    if old.cuts and _has_registered_intact_member(old, old.cuts, brokers):
        return _remove_from_elr(old, [cut.broker_id for cut in old.cuts])
    return old


# --- lost disks (rule 46) --------------------------------------------------------------------------------


def _waits_for_broker(old: PartitionImage, broker_id: int) -> bool:
    """Whether the partition has no leader, and needs this fenced broker to return with its records."""
    if old.isr or broker_id not in old.replicas:
        return False
    if Truncation(broker_id, None, 0) in old.cuts:
        return False  # its log is known to be empty
    if old.elr:
        return broker_id in old.elr
    return old.last_leader == broker_id


def has_last_copy(old: PartitionImage, broker_id: int) -> bool:
    """Whether a fenced broker may have acknowledged records that no other replica has."""
    return _waits_for_broker(old, broker_id) and set(trusted_members(old, old.elr)) <= {broker_id}


def after_disk_loss(old: PartitionImage, broker_id: int) -> PartitionImage:
    """Return the partition after a fenced broker has lost its disk.

    The broker leaves the ELR. If it is the last member, it stays with a log that is recorded as empty, so
    that any other replica is elected first.
    """
    other_members = set(old.elr) - {broker_id}
    if _waits_for_broker(old, broker_id) and not other_members:
        return replace(
            old,
            elr=(broker_id,),
            cuts=(Truncation(broker_id, None, 0),),
            is_offline=False,
            partition_epoch=old.partition_epoch + 1,
        )
    if old.isr or len(old.elr) > 1:
        return _remove_from_elr(old, (broker_id,))
    return old


# --- reassignment ----------------------------------------------------------------------------------------


def with_reassignment_started(
    old: PartitionImage, target: Assignment, *, keeps_elr: bool, throttle: int = 0
) -> PartitionImage:
    """Start a reassignment to the target. New replicas are added immediately, and old ones stay until it is
    finished. Replicas that an earlier reassignment added and that are not needed are removed immediately.

    Members of the ELR stay replicas, so the ISR stays below the effective minimum, and they still have all
    acknowledged records (rule 13). `keeps_elr` is false at the feature levels that clear the ELR anyway.
    """
    original = [member for member in old.replicas if member not in old.adding]
    needed = {*original, *old.isr, *old.elr, old.last_leader}
    removing = tuple(member for member in old.replicas if member not in target and member in needed)
    adding = tuple(member for member in target if member not in original)
    replicas = (*target, *removing)
    throttle = throttle if adding else 0
    if (replicas, adding, removing, throttle) == (old.replicas, old.adding, old.removing, old.throttle):
        return old
    elr = old.elr
    may_clear_elr = not keeps_elr and bool(old.isr)
    if may_clear_elr and len(replicas) != len(old.replicas):
        elr = ()
    newcomers = tuple(member for member in target if member not in old.replicas)
    floors = _with_floors(old, newcomers)
    return replace(
        old,
        replicas=replicas,
        elr=elr,
        adding=adding,
        removing=removing,
        throttle=throttle,
        floors=tuple((member, epoch) for member, epoch in floors if member in replicas),
        partition_epoch=old.partition_epoch + 1,
    )


def why_not_finish_reassignment(old: PartitionImage, min_insync: int) -> str | None:
    """Return the reason why a reassignment cannot be finished yet, or None. `min_insync` is the effective
    value for the target.
    """
    if not old.adding and not old.removing:
        return "nothing is being reassigned"
    if missing := [member for member in old.adding if member not in old.isr]:
        return f"broker {missing[0]} is not in sync yet"
    staying = [member for member in old.target if member in old.isr]
    if len(staying) < max(1, min_insync):
        return f"{len(staying)} of the replicas that stay are in sync"
    return None


def with_reassignment_finished(old: PartitionImage, alive: Container[int], min_insync: int) -> PartitionImage:
    """Finish a reassignment. Enough target replicas are in sync, so the ELR is empty."""
    assert why_not_finish_reassignment(old, min_insync) is None, "asked before"
    target = old.target
    isr = tuple(member for member in target if member in old.isr)
    does_leader_stay = old.leader in isr
    leader = old.leader
    last_leader = None
    if not does_leader_stay:
        leader = None
        last_leader = _latest_leader(old)
    changed = PartitionImage(
        leader=leader,
        leader_epoch=old.leader_epoch,
        partition_epoch=old.partition_epoch + 1,
        replicas=target,
        isr=isr,
        last_leader=last_leader,
        recovering_epoch=old.recovering_epoch,
        unverified_epoch=old.unverified_epoch,
        floors=tuple((member, epoch) for member, epoch in old.floors if member in target),
    )
    if does_leader_stay:
        return changed
    successor = next_leader(changed, alive)
    if successor is None:
        return changed
    return _with_new_leader(changed, successor, min_insync, changed.partition_epoch)

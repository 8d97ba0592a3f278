"""Which log a partition continues with after a takeover (rule 77)."""

from dataclasses import replace

import pytest

from millpond_broker.core.cluster.surviving_logs import LogCopy, choose
from millpond_broker.core.metadata.image import PartitionImage, Truncation
from millpond_broker.core.storage.leader_epochs import LeaderEpochs

STATE = PartitionImage(leader=1, leader_epoch=3, partition_epoch=9, replicas=(1, 2, 3), isr=(1, 2))


def log(broker_id, end, epochs=((3, 0),), **fields):
    fields = {"intact_end": end, "log_end": end} | fields
    return LogCopy(directory=f"/{broker_id}", broker_id=broker_id, epochs=LeaderEpochs(epochs), **fields)


def damaged(broker_id, end, at):
    return log(broker_id, end, intact_end=at, loss="damaged", is_damaged=True)


CASES = {
    "the first of equal logs": ([log(1, 10), log(2, 10)], 1, False),
    "the longer member": ([log(1, 10), log(2, 12)], 2, False),
    "a replica outside the ISR that continues": ([log(1, 10), log(3, 20, [(3, 0), (5, 15)])], 3, False),
    "an unknown broker that continues": ([log(1, 10), log(None, 20)], None, False),
    "a later epoch alone": ([log(1, 10), log(3, 20, [(3, 0), (5, 8)])], 1, True),
    "members that diverge": ([log(1, 10), log(2, 9, [(3, 0), (5, 8)])], 2, True),
    "an old tail outside the ISR": ([log(1, 10, [(1, 0), (3, 4)]), log(3, 6, [(1, 0)])], 1, True),
    "no member": ([log(3, 10)], 3, True),
    "retention has passed the member": ([log(1, 10), log(3, 90, [(5, 50)], log_start=50)], 3, False),
    "an earlier epoch after the member's end": ([log(1, 10), log(3, 90, [(2, 50)], log_start=50)], 1, True),
    "trimmed to its end": ([log(1, 10), log(2, 50, [], log_start=50)], 2, False),
    "trimmed records stay deleted": ([log(1, 10), log(2, 10, log_start=5)], 2, False),
    "the member's end is compacted": ([log(1, 10), log(3, 30, [(3, 0), (5, 8)], compacted_to=20)], 3, False),
    "a torn end beside a whole member": ([log(1, 10), log(2, 12, loss="torn")], 2, False),
    "a torn end of the only member": ([log(1, 10, loss="torn"), log(3, 12)], 3, True),
    "damage beside an intact member": ([damaged(1, 10, at=4), log(2, 10)], 2, False),
    "damage hides further records": ([damaged(1, 12, at=4), log(2, 10)], 2, True),
    "late damage beside a short replica": ([damaged(1, 90, at=80), log(3, 10)], 1, True),
}


@pytest.mark.parametrize(("copies", "winner", "needs_consent"), CASES.values(), ids=CASES)
def test_an_eligible_log_or_its_continuation_wins(copies, winner, needs_consent):
    choice = choose(STATE, copies)
    assert (choice.copy.broker_id, choice.gap is not None) == (winner, needs_consent)


def test_a_member_that_has_reported_a_loss_does_not_rule_out_a_gap():
    state = replace(STATE, leader=None, isr=(), elr=(1, 2), cuts=(Truncation(1, 3, 10),))
    assert choose(state, [log(1, 10)]).gap is not None
    assert choose(state, [log(1, 10), log(2, 10)]).gap is None


def test_the_epoch_of_a_log_that_loses_still_counts():
    assert choose(STATE, [log(1, 10), log(3, 20, [(3, 0), (5000, 8)])]).leader_epoch == 5000

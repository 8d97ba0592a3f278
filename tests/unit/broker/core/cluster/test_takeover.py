"""The metadata of a broker that goes on alone (rule 47)."""

from millpond_broker.core.cluster.takeover import taken_over
from millpond_broker.core.metadata.commands import Voter
from millpond_broker.core.metadata.snapshot import from_snapshot, to_snapshot
from millpond_broker.core.metadata.stored_levels import POWER_LOSS_LEVEL
from tests.support.builders.metadata import disk_of, id_of
from tests.unit.broker.core.metadata.levels import at_level


def emails_after_takeover(broker_id):
    """Broker 1 had the only replica."""
    before = at_level(POWER_LOSS_LEVEL).image
    image = taken_over(before, Voter(broker_id, disk_of(broker_id)), bytes(16), before.version + 1)
    return from_snapshot(to_snapshot(image)).topics[id_of("emails")].partitions[0]


def test_a_partition_that_the_broker_had_whole_is_only_unverified():
    partition = emails_after_takeover(1)
    assert partition.unverified_epoch == partition.leader_epoch + 1
    assert partition.recovering_epoch is None


def test_a_partition_that_it_lacked_begins_in_doubt():
    partition = emails_after_takeover(2)
    assert partition.recovering_epoch == partition.leader_epoch + 1

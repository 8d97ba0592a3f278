"""Which moves the controller begins while balancing is on, and when it begins none (rule 55)."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.cluster.balancer import IDLE_PASS_MS, SETTLE_MS, Balancer
from millpond_broker.core.cluster.planner import plan
from millpond_broker.core.cluster.room import LogSize, Room
from millpond_broker.core.cluster.sessions import BrokerSession
from millpond_broker.core.metadata.apply import BrokerState
from millpond_broker.core.metadata.balancing import running_copies
from millpond_broker.core.metadata.commands import SetBalancing
from millpond_broker.core.metadata.image import MOVES_AT_ONCE, frozen
from tests.support.builders.metadata import cluster, topic

ROOMY = Room(1 << 40, 0)


class Bench:
    """Metadata, a balancer, and replicas that are in sync at once."""

    def __init__(self, racks, *assignments):
        self.cluster = cluster(*range(1, len(racks) + 1))
        self.cluster.must(topic("t", *assignments))
        self.cluster.image = replace(self.cluster.image, feature_level=FEATURE_LEVEL)
        self.cluster.must(SetBalancing(is_on=True))
        for broker, rack in enumerate(racks, 1):
            self.change(broker, rack=rack)
        self.balancer, self.now, self.rooms = Balancer(), SETTLE_MS, {}

    def change(self, broker, **fields):
        brokers = self.cluster.image.brokers
        changed = {**brokers, broker: replace(brokers[broker], **fields)}
        self.cluster.image = replace(self.cluster.image, brokers=frozen(changed))

    @property
    def topic(self):
        return next(iter(self.cluster.image.topics.values()))

    @property
    def live(self):
        brokers = self.cluster.image.brokers
        return {
            key: BrokerSession(it.epoch, 0, room=self.rooms.get(key, ROOMY)) for key, it in brokers.items()
        }

    def set_partitions(self, partitions):
        topics = frozen({self.topic.topic_id: replace(self.topic, partitions=tuple(partitions))})
        self.cluster.image = replace(self.cluster.image, topics=topics)

    def step(self):
        self.now += IDLE_PASS_MS
        for command in self.balancer.plan(self.cluster.image, self.live, self.now):
            assert not self.cluster.must(command).value
        assert sum(bool(each.adding) for each in self.topic.partitions) <= MOVES_AT_ONCE
        return self.cluster.image.balancing.status

    def settle(self):
        for _ in range(200):
            if not (status := self.step()).startswith("moving"):
                return status
            self.set_partitions(
                replace(
                    it,
                    replicas=it.target,
                    isr=it.target,
                    leader=it.target[0],
                    adding=(),
                    removing=(),
                    floors=(),
                )
                for it in self.topic.partitions
            )
        raise AssertionError("it does not end")

    def held(self):
        return Counter(member for each in self.topic.partitions for member in each.replicas)


@pytest.mark.parametrize("seed", range(30))
def test_it_ends_with_equal_shares_on_as_many_racks_as_possible(seed):
    random = Random(seed)
    racks = random.choice(("aaaaa", "aabbcc", "abcdefg", "aaab"))
    replicas = random.randint(1, 3)
    bench = Bench(racks, *(tuple(random.sample((1, 2, 3), replicas)) for _ in range(random.randint(12, 40))))
    assert bench.settle() == "balanced"
    for each in bench.topic.partitions:
        assert len(each.replicas) == replicas
        assert len({racks[member - 1] for member in each.replicas}) == min(replicas, len(set(racks)))
    counts = [bench.held()[key] for key, rack in enumerate(racks, 1) if racks != "aaab" or rack == "a"]
    assert max(counts) - min(counts) <= 1
    assert {each.replicas[0] for each in bench.topic.partitions} == bench.held().keys()


@pytest.mark.parametrize("seed", range(20))
def test_it_spreads_the_leaders_of_each_topic_without_copying(seed):
    random = Random(seed)
    bench = Bench("aaa", *[(1, 2, 3)] * random.randint(1, 200))
    for name in "uvwxy":
        bench.cluster.must(topic(name, *[tuple(random.sample((1, 2, 3), 3))] * random.randint(1, 14)))
    for _ in range(5):
        status = bench.step()
    assert status == "balanced"
    topics = bench.cluster.image.topics.values()
    everything = [each for it in topics for each in it.partitions]
    assert not any(each.adding or each.removing for each in everything)
    for partitions in (*(it.partitions for it in topics), everything):
        led = [sum(each.replicas[0] == broker for each in partitions) for broker in (1, 2, 3)]
        assert max(led) - min(led) <= 1


def test_a_broker_gets_only_what_leaves_it_a_fifth_of_its_space():
    bench = Bench("aa", *[(1,)] * 8)
    sizes = tuple(LogSize(bench.topic.topic_id, number, 3 << 30) for number in range(8))
    bench.rooms = {1: ROOMY._replace(largest=sizes), 2: Room(10 << 30, 0)}
    bench.step()
    assert bench.held()[2] == 2
    bench.rooms[2] = Room(4 << 30, 6 << 30)
    assert bench.settle() == "waiting: broker 2 has too little free space for t-2"


@pytest.mark.parametrize("cause", ["health problem", "upgrade"])
def test_it_rests_during_and_after_unrest(cause):
    bench = Bench("aa", *[(1,)] * 4)
    version = bench.cluster.image.brokers[2].version
    if cause == "health problem":
        bench.rooms[1] = ROOMY._replace(trouble="disk_slow")
    else:
        bench.change(2, version="next")
    assert cause in bench.step()
    bench.rooms = {}
    bench.change(2, version=version)
    assert all(bench.step().startswith("resting") for _ in range(SETTLE_MS // IDLE_PASS_MS - 1))
    assert bench.step() == "moving replicas"


def test_a_leaving_broker_is_emptied():
    bench = Bench("aaa", *[(1, 2)] * 8)
    bench.change(2, is_leaving=True)
    bench.settle()
    assert bench.held() == {1: 8, 3: 8}


def test_a_move_keeps_its_old_replica_while_another_is_out_of_sync():
    bench = Bench("aaaa", (1, 2, 3))
    moving = replace(bench.topic.partitions[0], replicas=(1, 2, 4, 3), adding=(4,), removing=(3,))
    for isr, commands in ((1, 4, 3), []), ((1, 2, 4, 3), ["FinishReassignments"]):
        bench.set_partitions([replace(moving, isr=isr)])
        assert [type(each).__name__ for each in plan(bench.cluster.image, bench.live, 0)] == commands


def test_a_move_to_a_broker_that_is_gone_goes_back_if_no_other_can_take_it():
    bench = Bench("aa", (1,))
    bench.set_partitions([replace(bench.topic.partitions[0], replicas=(2, 1), adding=(2,), removing=(1,))])
    bench.change(2, state=BrokerState.FENCED)
    assert bench.step().startswith("resting: broker 2 is away")
    bench.now += bench.cluster.image.balancing.replace_after_ms
    bench.step()
    assert bench.topic.partitions[0].replicas == (1,)


def test_moves_stay_guarded_after_a_pause_until_they_have_ended():
    bench = Bench("aaaa", (1, 2, 3))
    whole = bench.topic.partitions[0]
    bench.set_partitions([replace(whole, replicas=(1, 2, 4, 3), isr=(1, 4, 3), adding=(4,), removing=(3,))])
    bench.cluster.must(SetBalancing(is_on=False))
    assert bench.step().startswith("off, and finishing")
    assert bench.cluster.image.balancing.guards_moves
    assert plan(bench.cluster.image, bench.live, 0) == [], "broker 3 has one of the whole copies"
    bench.set_partitions([whole])
    assert bench.step() == ""
    assert not bench.cluster.image.balancing.guards_moves


def without_broker_5(*in_sync):
    """Partitions with these replicas in sync, and one more on broker 5, which is gone. Two are needed."""
    bench = Bench("aaaaa", *[(1, 5)] * len(in_sync))
    topics = frozen({bench.topic.topic_id: replace(bench.topic, min_insync=2)})
    bench.cluster.image = replace(bench.cluster.image, topics=topics)
    bench.change(5, state=BrokerState.FENCED)
    bench.set_partitions(
        replace(old, replicas=(*isr, 5), isr=isr)
        for old, isr in zip(bench.topic.partitions, in_sync, strict=True)
    )
    bench.step()
    bench.now += bench.cluster.image.balancing.replace_after_ms
    return bench


def plan_moves(bench):
    """Return the numbers of the partitions whose moves begin."""
    bench.now += IDLE_PASS_MS
    commands = bench.balancer.plan(bench.cluster.image, bench.live, bench.now)
    for command in commands:
        bench.cluster.must(command)
    return [number for number, each in enumerate(bench.topic.partitions) if each.adding]


def test_partitions_that_refuse_writes_come_first_and_then_those_with_the_fewest_copies():
    bench = without_broker_5(*[(1, 2, 3)] * 4, (1, 2), (1, 2), (1,))
    assert plan_moves(bench) == [0, 4, 5, 6]


def test_a_partition_that_stops_later_waits_for_no_throttled_move():
    bench = without_broker_5(*[(1, 2)] * 10)
    assert plan_moves(bench) == [0, 1, 2, 3]
    bench.set_partitions(each if each.adding else replace(each, isr=(1,)) for each in bench.topic.partitions)
    bench.rooms[1] = ROOMY._replace(largest=(LogSize(bench.topic.topic_id, 4, 1 << 30),))
    assert plan_moves(bench) == [0, 1, 2, 3, 5, 6, 7, 8], "four more, and small ones before the large one"


@pytest.mark.parametrize("throttled", [1, 2, 3])
def test_throttled_moves_share_the_whole_rate(throttled):
    bench = without_broker_5(*[(1, 2)] * throttled, (1,))
    assert len(plan_moves(bench)) == throttled + 1
    assert running_copies(bench.cluster.image) == {bench.cluster.image.balancing.rate: throttled}

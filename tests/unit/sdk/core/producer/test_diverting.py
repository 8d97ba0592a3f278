"""Records that may go anywhere avoid a broker that takes none. Partition 0 is on broker 1, and 1 on 2."""

from dataclasses import replace

import pytest

from millpond._core.cluster_view import Unreached
from millpond._core.producer import accumulator
from millpond._core.producer.accumulator import ORDER_SECONDS, Preferred
from millpond._core.producer.sender import SILENT_SECONDS, UNCONNECTED_SECONDS
from millpond.errors import ClusterUnavailable, Outcome
from millpond.wire.records.record import NO_HEADERS
from tests.unit.sdk.core.producer.produce_world import World
from tests.unit.sdk.core.producer.sending import run, send

FIRST = Preferred(lambda *_: 0)


@pytest.fixture
def world():
    made = World(0, faults=0.0, delivery_timeout=120.0)
    made.accumulator.choose = lambda _count: 0
    return made


def test_a_broker_without_a_connection_is_avoided_reported_and_used_again_when_it_is_back(world):
    first = send(world, b"first")
    assert world.sender.wake_at() == world.now + UNCONNECTED_SECONDS
    run(world, UNCONNECTED_SECONDS)
    assert first.ack(0).partition == 1
    for _ in range(3):
        session = world.wires.pop(world.sender.peers[1].session.number).session
        world.sender.lost(session, ClusterUnavailable(tried={"b1:1": "timed out"}), world.now)
        assert send(world, b"more").queue.partition == 1
        assert send(world, b"job", b"id", FIRST).queue.partition == 1
        run(world, 1.0)
    assert "b1:1" in str(world.sender.take_unreachable_warning(world.now))
    for _ in range(3):
        run(world, reached=(1, 2))
        send(world, b"again")
    assert world.logs[0].values == [b"again"]


def test_what_was_sent_stays_with_a_silent_broker_and_what_waits_behind_it_moves(world):
    sent = send(world, b"sent")
    world.write(1)
    assert send(world, b"behind").queue is sent.queue
    run(world, SILENT_SECONDS)
    world.break_stream(1, keep=1)
    run(world, 2 * ORDER_SECONDS)
    assert not sent.settled
    world.heal()
    assert [log.values for log in world.logs] == [[b"sent"], [b"behind"]]


@pytest.mark.parametrize("bound", [{"key": b"k"}, {"partition": 0}, {"partition": lambda *_: 0}])
def test_a_key_or_a_chosen_partition_holds_its_batch(world, bound):
    world.topic.hash_key = lambda _: 0
    assert send(world, b"free") is send(world, b"bound", **bound)
    run(world, 1.0)
    run(world, 2 * ORDER_SECONDS)
    assert world.logs[1].values == []


def test_a_batch_of_a_transaction_stays(world):
    world.sender.options = replace(world.sender.options, is_transactional=True)
    batch = send(world, b"counted")
    run(world, 1.0)
    assert batch.queue.partition == 0


def test_a_record_goes_behind_a_later_one_only_when_no_fail_over_has_come(world):
    send(world, b"1", partition=1)
    send(world, b"2")
    send(world, b"3", partition=1)
    run(world, 1.0)
    run(world, ORDER_SECONDS - 1)
    assert world.logs[1].values == [b"1", b"3"]
    run(world, 1.0)
    assert world.logs[1].values == [b"1", b"3", b"2"]


def test_a_job_does_not_wait_for_the_sake_of_order(world):
    send(world, b"job", b"id", FIRST)
    send(world, b"later", partition=1)
    run(world)
    run(world, UNCONNECTED_SECONDS)
    assert world.logs[1].values == [b"later", b"job"]


@pytest.mark.simulations
@pytest.mark.parametrize("keeps_order", [True, False])
def test_under_all_faults_each_record_is_once_where_its_acknowledgement_says(keeps_order, monkeypatch):
    monkeypatch.setattr(accumulator, "ORDER_SECONDS", 1e9 if keeps_order else 0.0)
    assert sum(moves_under_faults(seed, keeps_order) for seed in range(30)) > 10


def moves_under_faults(seed, keeps_order):
    world, sent = World(seed, partitions=6, buffer_bytes=1 << 20), []

    def add(partition):
        if world.random.random() < 0.2:
            chosen = partition if world.random.random() < 0.2 else None
            batch, index = world.topic.add(b"%05d" % len(sent), None, NO_HEADERS, chosen, None)
            sent.append((batch, index, chosen, batch.queue))

    world.send = add
    for _ in range(400):
        world.step()
    world.heal()
    logs = [log.values for log in world.logs]
    stored = [value for log in logs for value in log]
    assert len(stored) == len(set(stored))
    assert not keeps_order or all(log == sorted(log) for log in logs)
    for number, (batch, index, chosen, _) in enumerate(sent):
        part, at = (batch, index) if batch.parts is None else batch.places[index]
        if part.error is None:
            ack = part.ack(at)
            assert logs[ack.partition][ack.offset] == b"%05d" % number
            assert chosen in (None, ack.partition)
        elif part.error.outcome is Outcome.NOT_WRITTEN:
            assert b"%05d" % number not in stored
    return sum(batch.queue is not queue for batch, _, _, queue in sent)


def test_a_job_does_not_go_to_a_partition_without_a_leader(world):
    first, *others = world.topic.view.partitions
    world.topic.follow(
        world.topic.view._replace(partitions=(first._replace(leader=None), *others)), world.view
    )
    assert world.topic.partition_of(b"job", b"id", FIRST) != 0


def test_a_waiting_job_leaves_a_partition_that_has_lost_its_leader(world):
    job, topic = send(world, b"job", b"id", FIRST), world.topic.view
    first, *others = topic.partitions
    topics = {topic.name: topic._replace(partitions=(first._replace(leader=None), *others))}
    world.sender.avoid_stuck_brokers(world.view._replace(topics=topics), world.now)
    assert job.queue.partition == 1


@pytest.mark.parametrize("why", [Unreached.REFUSED, Unreached.OTHER_BROKER, Unreached.OTHER_CLUSTER, "reset"])
def test_a_batch_whose_stream_was_turned_away_is_known_not_to_be_written(world, why):
    batch = send(world, b"x", partition=0)
    session = world.sender.peers[1].session
    assert world.write(session.number)
    world.sender.lost(session, ClusterUnavailable(tried={"b1:1": why}), world.now)
    world.sender.tick(world.now + 1000)
    assert batch.error.outcome is (Outcome.UNKNOWN if why == "reset" else Outcome.NOT_WRITTEN)

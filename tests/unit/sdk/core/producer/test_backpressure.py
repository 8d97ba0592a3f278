"""When a batch that is not full is sent."""

from dataclasses import replace

import pytest

from tests.unit.sdk.core.producer.produce_world import World


class Link:
    """A producer's session with the leader of the even partitions, after responses that took these times."""

    def __init__(self, *response_times_s, linger=None, **options):
        self.world = World(1, faults=0.0, partitions=64, batch_bytes=1000, **options)
        for seconds in response_times_s:
            self.respond(self.send(*range(0, 64, 2)), after_s=seconds)
        self.world.sender.options = replace(self.world.sender.options, linger=linger)

    def send(self, *partitions, after_s=0.0):
        """Add a record to each partition, and return the next request."""
        self.world.now += after_s
        for partition in partitions:
            self.world.send(partition)
        self.world.end_tick()
        (wire,) = self.world.wires.values()
        self.session = wire.session
        return self.world.write(wire.session.number) if self.world.now >= wire.session.wake_at else []

    def respond(self, attempts, after_s=0.0):
        self.world.now += after_s
        self.world.sender.answered(self.session, [(each.id, 0, None) for each in attempts], self.world.now)

    def wait(self):
        """Advance to the session's timer. Returns the seconds until then, and the next request."""
        seconds = self.session.wake_at - self.world.now
        self.world.now = self.session.wake_at
        return seconds, self.send()


FAST = (0.001,)
OVERLOADED = (0.001, *[0.05] * 10)


def records(request):
    return {each.batch.queue.partition: len(each.batch) for each in request}


@pytest.mark.parametrize("history", [(), FAST, OVERLOADED])
def test_a_send_on_an_idle_connection_leaves_immediately(history):
    assert records(Link(*history).send(0)) == {0: 1}


def test_batches_wait_for_the_response_of_a_broker_that_is_behind():
    link = Link(*OVERLOADED)
    first = link.send(0)
    for _ in range(8):
        assert not link.send(0, 2, after_s=0.01)
    link.world.send(0)
    link.world.end_tick()
    assert link.session.wake_at > link.world.now, "further records cost no look at the queues"
    link.respond(first)
    assert records(link.send()) == {0: 9, 2: 8}


def test_waiting_batches_leave_together_if_no_response_arrives():
    link = Link(0.001, *[2.0] * 20)
    link.send(0)
    assert not link.send(2)
    assert not link.send(4, after_s=0.1)
    seconds, request = link.wait()
    assert seconds == pytest.approx(0.15)
    assert records(request) == {2: 1, 4: 1}


def test_overlapping_requests_merge_while_the_broker_is_behind():
    link = Link(*OVERLOADED)
    first = link.send(0)
    assert not link.send(2)
    assert link.send(*[0] * 60)
    assert not link.send(4)
    link.respond(first)
    assert records(link.send()).keys() == {2, 4}


def test_a_broker_that_pauses_gets_one_batch_per_partition_and_second():
    link = Link(*FAST)
    link.send(0, 2)
    for _ in range(20):
        assert not link.send(0, 2, after_s=0.02)
    assert records(link.send(4)) == {4: 1}
    assert records(link.send(after_s=0.7)) == {0: 20, 2: 20}


def test_a_late_response_for_one_partition_causes_no_request_of_its_own():
    link = Link(*OVERLOADED)
    first = link.send(0)
    second = link.send(0, 2, after_s=0.3)
    assert records(second) == {2: 1}
    link.respond(first)
    assert not link.send(2)
    link.respond(second)
    assert records(link.send()) == {0: 1, 2: 1}


def test_batches_that_did_not_fit_into_a_request_follow_immediately(monkeypatch):
    link = Link(*OVERLOADED)
    monkeypatch.setattr("millpond._core.producer.sender.MESSAGE_BATCHES_MAX", 2)
    assert [len(link.send(0, 2, 4)), len(link.send())] == [2, 1]


def test_full_batches_neither_wait_nor_starve_a_quiet_partition():
    link = Link(*OVERLOADED)
    first = link.send(0)
    assert not link.send(2)
    assert records(link.send(*[0] * 60)).keys() == {0}
    link.respond(first)
    assert 2 in records(link.send())


@pytest.mark.parametrize("linger", [None, 5.0])
def test_flush_ends_the_wait(linger):
    link = Link(*OVERLOADED, linger=linger)
    link.send(0)
    assert not link.send(2)
    link.world.sender.flush()
    assert 2 in records(link.send())


def test_an_explicit_linger_holds_on_an_idle_and_on_a_busy_connection():
    link = Link(*OVERLOADED, linger=0.02)
    for partition in 0, 2:
        assert not link.send(partition)
        seconds, request = link.wait()
        assert seconds == pytest.approx(0.02)
        assert records(request) == {partition: 1}


def test_a_stalled_partition_does_not_delay_those_that_share_its_requests():
    link = Link(*FAST)
    for _ in range(10):
        healthy = [each for each in link.send(0, 2) if each.batch.queue.partition == 2]
        assert healthy
        link.respond(healthy, after_s=0.001)


def test_a_request_for_only_a_stalled_partition_delays_others_briefly_and_once():
    link = Link(*FAST)
    link.send(0)
    assert not link.send(2)
    link.respond(request := link.send(after_s=0.0101), after_s=0.001)
    assert records(request) == {2: 1}
    assert link.send(2)


def test_one_long_stall_does_not_lengthen_later_waits_much():
    link = Link(0.001, 5.0)
    link.send(0)
    assert link.send(2, after_s=0.025)


@pytest.mark.parametrize("latency_ms", [8, 30])
def test_a_slow_disk_or_network_delays_no_batch_by_more_than_5_ms(latency_ms):
    link = Link(*[latency_ms / 1000] * 10)
    requests = []
    for ms in range(100):
        if ms >= latency_ms:
            link.respond(requests[ms - latency_ms])
        requests.append(link.send(ms * 2 % 64, after_s=0.001))
        assert sum(map(len, requests)) >= len(requests) - 5


def test_a_slow_partition_delays_healthy_ones_briefly_and_they_leave_together():
    link = Link(*FAST)
    for _ in range(10):
        link.respond(link.send(0), after_s=0.2)
    link.send(0)
    assert not link.send(0)
    for first, second in (2, 4), (6, 8):
        assert not link.send(first)
        assert not link.send(second, after_s=0.002)
        seconds, request = link.wait()
        assert seconds == pytest.approx(0.008)
        assert records(request) == {first: 1, second: 1}


@pytest.mark.parametrize("partition", [0, 2])
def test_a_batch_waits_for_at_most_a_tenth_of_its_delivery_timeout(partition):
    link = Link(*OVERLOADED, delivery_timeout=1.0)
    link.send(0)
    for _ in range(3):
        assert not link.send(partition)
        assert records(link.send(after_s=0.101)) == {partition: 1}


def filling_link():
    """An idle producer that has a record for each of two partitions, in a prolonged tick."""
    link = Link(*FAST)
    link.world.send(0)
    link.world.send(2)
    link.world.prolong_tick()
    assert not link.world.write(link.session.number)
    return link


def test_the_batches_of_a_prolonged_tick_leave_at_its_end():
    assert records(filling_link().send(0, after_s=0.003)) == {0: 2, 2: 1}


def test_a_batch_waits_in_a_prolonged_tick_only_until_it_is_old():
    link = filling_link()
    assert link.session.wake_at == pytest.approx(link.world.now + 0.05)
    link.world.now = link.session.wake_at
    assert records(link.world.write(link.session.number)) == {0: 1, 2: 1}


def test_a_batch_that_somebody_awaits_does_not_wait_in_a_prolonged_tick():
    link = filling_link()
    batch, _ = link.world.sent[2][-1]
    batch.waiters[bool] = None
    assert records(link.world.write(link.session.number)) == {2: 1}

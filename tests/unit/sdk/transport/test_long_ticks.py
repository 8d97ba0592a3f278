"""When a sending thread wakes the producer's event loop. The loop and the clock are fakes."""

from contextlib import suppress
from unittest.mock import Mock

import pytest

import millpond
import millpond.sync
from millpond._transport.producer.delivery import settled
from millpond._transport.producer.pipeline import LONG_TICK_SECONDS
from millpond.errors import BufferFull, DeliveryTimeout
from tests.unit.sdk.core.producer.produce_world import TOPIC, World


class Loop:
    """An event loop that runs only when a test says so."""

    def __init__(self):
        self.now = 100.0
        self._calls = []

    def time(self):
        return self.now

    def call_at(self, at, *call):
        self._calls.append((at, call))

    def call_soon_threadsafe(self, *call):
        self.call_at(self.now, *call)

    def run(self, seconds=0.0):
        self.now += seconds
        while due := next((each for each in self._calls if each[0] <= self.now), None):
            self._calls.remove(due)
            function, *arguments = due[1]
            function(*arguments)


class Program:
    """A synchronous producer whose thread has just sent this many records in the time of a long tick."""

    def __init__(self, records=100, **options):
        self.loop = Loop()
        connection = Mock(loop=self.loop, view=World(0).view, closed=False, telemetry=Mock(tracer=None))
        inner = millpond.Producer(connection, **options)
        self.pipeline = inner._pipeline
        self.wake = Mock(side_effect=self.pipeline.accumulator.end_tick)
        self.pipeline._loop = self.loop
        self.pipeline._streams = Mock(wake=self.wake)
        thread = Mock(forked=False, wait=Mock(return_value=False))
        self.topic = millpond.sync.Producer(inner, thread).topic(TOPIC)
        self.send(records)
        self.loop.run(LONG_TICK_SECONDS)
        self.wake.reset_mock()

    def send(self, records=1):
        for _ in range(records):
            delivery = self.topic.enqueue(b"v", partition=0)
            self.loop.run()
        return delivery

    def wakes(self, after_s=0.0):
        self.loop.run(after_s)
        return self.wake.call_count


def test_a_busy_thread_wakes_the_loop_once_per_long_tick():
    program = Program()
    for tick in range(3):
        program.send(100)
        assert program.wakes() == tick
        assert program.wakes(LONG_TICK_SECONDS) == tick + 1


@pytest.mark.parametrize("options", [{"records": 10}, {"linger": 0}, {"delivery_timeout": 0.04}])
def test_a_slow_or_impatient_producer_wakes_the_loop_for_each_record(options):
    program = Program(**options)
    program.send(3)
    assert program.wakes() == 3


def test_a_thread_is_no_longer_busy_after_a_pause():
    program = Program()
    program.loop.run(0.1)
    program.send()
    assert program.wakes() == 1


def begin(coroutine):
    """Run a coroutine until it first waits."""
    coroutine.send(None)
    coroutine.close()


ENDINGS = {
    "result": lambda _, delivery: delivery.result(1),
    "await": lambda _, delivery: begin(settled(delivery._batch)),
    "send": lambda program, _: program.topic.send(b"v", timeout=1),
    "flush": lambda program, _: begin(program.pipeline.flush(None)),
    "commit": lambda program, _: program.pipeline.send_without_linger(),
    "full batch": lambda program, _: program.topic.enqueue(bytes(4000), partition=0),
    "full buffer": lambda program, _: program.topic.send_nowait(bytes(9000), partition=1),
    "wait for room": lambda program, _: program.topic.enqueue(bytes(9000), partition=1),
}


@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_long_tick_ends_immediately_for(ending):
    program = Program(batch_bytes=5000, buffer_bytes=10_000)
    delivery = program.send()
    assert program.wakes() == 0
    with suppress(DeliveryTimeout, BufferFull):
        ENDINGS[ending](program, delivery)
    assert program.wakes() > 0


def test_a_thread_that_waits_for_its_records_is_not_busy():
    program = Program()
    with pytest.raises(DeliveryTimeout):
        program.send(100).result(1)
    before = program.wakes(LONG_TICK_SECONDS)
    program.send()
    assert program.wakes() == before + 1


def test_each_record_of_a_long_tick_has_the_time_of_its_send(monkeypatch):
    program = Program()
    for ms in 1000, 1002, 1004:
        monkeypatch.setattr("time.time_ns", Mock(return_value=ms * 1_000_000))
        delivery = program.send()
    assert program.wakes() == 0
    assert delivery._batch.records().timestamps[-3:] == [1000, 1002, 1004]

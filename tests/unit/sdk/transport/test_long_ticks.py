"""When the tick of a busy thread or task ends. The loop and the clocks are fakes."""

import threading
from contextlib import suppress
from unittest.mock import Mock

import pytest

import millpond
import millpond.sync
from millpond._transport.producer.delivery import settled
from millpond._transport.producer.pipeline import FILL_SECONDS, LONG_TICK_SECONDS, YIELD_SECONDS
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

    call_soon = call_soon_threadsafe

    def run_once(self):
        calls, self._calls = self._calls, []
        for _, (function, *arguments) in calls:
            function(*arguments)

    def run(self, seconds=0.0):
        self.now += seconds
        while due := next((each for each in self._calls if each[0] <= self.now), None):
            self._calls.remove(due)
            function, *arguments = due[1]
            function(*arguments)


@pytest.fixture(autouse=True)
def cpu(monkeypatch):
    """The CPU time of the process, which stands still unless a test moves it."""
    monkeypatch.setattr("time.process_time", clock := Mock(return_value=0.0))
    return clock


class Program:
    """A synchronous producer whose thread has just sent this many records in the time of a long tick."""

    def __init__(self, records=100, **options):
        self.loop = Loop()
        connection = Mock(loop=self.loop, view=World(0).view, closed=False, telemetry=Mock(tracer=None))
        inner = millpond.Producer(connection, **options)
        self.inner, self.pipeline = inner, inner._pipeline
        self.wake = Mock()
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

    @property
    def is_filling(self):
        return self.pipeline.accumulator.fill_s > 0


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


def work(program, cpu, records=100):
    """Let the thread send for the time of a long tick, without a pause."""
    delivery = program.send(records)
    cpu.return_value += LONG_TICK_SECONDS
    program.loop.run(LONG_TICK_SECONDS + 1e-6)
    return delivery


def test_a_thread_that_does_not_pause_fills_each_batch_for_a_limited_time(cpu):
    program = Program()
    for _ in range(20):
        work(program, cpu)
        assert program.pipeline.accumulator.fill_s == FILL_SECONDS


def test_a_full_batch_wakes_the_loop_and_lets_the_others_fill(cpu):
    program = Program(batch_bytes=20_000)
    work(program, cpu)
    before = program.wakes()
    program.topic.enqueue(bytes(19_000), partition=0)
    assert (program.wakes(), program.is_filling) == (before + 1, True)


@pytest.mark.parametrize("ending", ["a pause", "other work", "a wait"])
def test_a_thread_stops_filling_its_batches_at(ending, cpu):
    program = Program()
    delivery = work(program, cpu)
    assert program.is_filling
    if ending == "a pause":
        program.send(100)
        program.loop.run(LONG_TICK_SECONDS)
    elif ending == "other work":
        work(program, cpu, records=1)
    else:
        with pytest.raises(DeliveryTimeout):
            delivery.result(1)
        program.loop.run()
    assert not program.is_filling


def send_until_yield(program):
    """Let a task send until `enqueue` yields, and run one turn of the loop. Returns a record's delivery."""
    program.pipeline._thread = threading.get_ident()
    delivery = program.inner.send_nowait(TOPIC, b"v", partition=0)
    program.loop.now += YIELD_SECONDS
    begin(program.inner.enqueue(TOPIC, b"v", partition=0))
    program.loop.run_once()
    return delivery


@pytest.mark.parametrize(("timeout", "fill_s"), [(120, FILL_SECONDS), (0.2, 0.02)])
def test_a_task_that_only_yields_fills_each_batch_for_a_limited_time(timeout, fill_s):
    program = Program(delivery_timeout=timeout)
    for _ in range(30):
        send_until_yield(program)
        assert program.pipeline.accumulator.fill_s == pytest.approx(fill_s)


def test_a_task_gets_a_whole_turn_and_the_current_time_after_others_have_run(monkeypatch):
    program = Program()
    send_until_yield(program)
    program.loop.now += YIELD_SECONDS
    yielding = program.inner.enqueue(TOPIC, b"v", partition=0)
    yielding.send(None)
    program.loop.run_once()
    program.loop.now += 2 * YIELD_SECONDS  # another task works
    monkeypatch.setattr("time.time_ns", Mock(return_value=1000 * 1_000_000))
    with pytest.raises(StopIteration):
        yielding.send(None)
    with pytest.raises(StopIteration) as returned:  # without yielding
        program.inner.enqueue(TOPIC, b"v", partition=0).send(None)
    assert returned.value.value._batch.records().timestamps[-1] == 1000


def test_the_batches_of_a_task_leave_as_soon_as_it_pauses():
    program = Program()
    send_until_yield(program)
    program.loop.run_once()
    assert not program.is_filling


async def test_a_task_stops_filling_its_batches_when_another_awaits_a_record():
    program = Program()
    begin(settled(send_until_yield(program)._batch))
    send_until_yield(program)
    assert not program.is_filling


@pytest.mark.parametrize("linger", [0, 0.02])
def test_a_linger_decides_alone_how_long_batches_fill(linger):
    program = Program(linger=linger)
    send_until_yield(program)
    assert not program.is_filling

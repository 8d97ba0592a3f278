"""Deliveries begin and end while the leadership of their partition lasts."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from millpond.v1 import queues_pb2 as pb
from millpond.wire.errors import BrokerNotReady, CorruptBatch, NotLeader
from millpond.wire.ranges import Range
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.queues import available_records
from millpond_broker.core.queues.administration import describe
from millpond_broker.core.queues.leases import Settlement, Verdict
from millpond_broker.core.queues.machine import LoadProgress, QueueMachine, StoreProgress
from millpond_broker.core.queues.progress import Change, Redelivery
from millpond_broker.core.queues.settings import DEFAULTS
from millpond_broker.core.storage.leader_epochs import History
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.queues import dispatcher as module
from millpond_broker.queues import worker_stream as work
from millpond_broker.queues.ancestor_wait import AncestorWait
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.flush_timer import AWAITED_MS, NEEDED_MS, UNHURRIED_MS
from millpond_broker.queues.worker_stream import NOTHING, Start, WorkerOptions, WorkSession
from millpond_broker.replication.damage import ReplicaDamage
from millpond_broker.replication.partition import Bounds
from millpond_broker.rpc import queues as rpc
from millpond_broker.storage.options import LogOptions
from millpond_broker.system import SystemClock
from tests.support.sessions import taken
from tests.support.waiting import until
from tests.unit.broker.core.queues.leasing import Queue

WAIT_SECONDS = 60
TOPIC = b"t" * 16


class Leader:
    epoch_start = 0
    term = SimpleNamespace(leader_epoch=1)


class Partition:
    """Leads a log of ten records."""

    def __init__(self) -> None:
        self.topic_id, self.name, self.leader = TOPIC, TopicPartition("jobs", 0), Leader()
        self.reads = 0
        self.log = SimpleNamespace(log_start=0, log_end=10, options=LogOptions(), producers=Producers())

    def leading(self):
        return self.log, self.leader

    def history(self):
        return History(((1, 0),), 10)

    def check_restored(self):
        """It is no copy of a backup."""

    def bounds(self):
        return Bounds(0, 10, 10)

    stable_bounds = bounds
    stable_end = 10
    damage = ReplicaDamage()
    options = SimpleNamespace(read_only=None)

    def without_aborted(self, stored):
        return [each.batch.data for each in stored]

    def is_cached(self, *_: object) -> bool:
        return True

    def read(self, offset, bytes_max, end=None):
        self.reads += 1
        header = SimpleNamespace(base_offset=0, max_timestamp=0, next_offset=10, record_count=10)
        return [SimpleNamespace(batch=SimpleNamespace(header=header, data=b"ten records"))]

    def watch(self, watcher):
        pass

    unwatch = watch


class FakeSubscription:
    worker, credit = "w", 0

    def __init__(self, table) -> None:
        self.table, self.is_connected, self.answers, self.error = table, False, [], None

    def ready(self):
        if not self.is_connected:
            self.is_connected = True
            self.table.table.connect(self.worker, (), time.monotonic())
        return 0

    def settled(self, answer):
        self.answers.append(answer)

    def end(self, error):
        self.error = error


@pytest.fixture
async def broker():
    machine, partition = QueueMachine(), Partition()

    async def ask(request):
        decision = machine.decide(request, 0)
        for event in decision.events:
            machine.apply(event)
        return decision.reply

    made = SimpleNamespace(has_lease=True, settings=DEFAULTS)
    partitions = SimpleNamespace(find=lambda *_: partition, has_lease=lambda: made.has_lease)
    made.dispatchers = Dispatchers(
        partitions,
        ask,
        None,
        SystemClock(),
        settings=lambda *_: made.settings,
        rates=None,
        count=lambda _: 1,
        has_letters=lambda _: True,
        died=lambda *_: None,
        ancestor_wait=lambda *_: AncestorWait((), None),
    )
    running = asyncio.create_task(made.dispatchers.run())
    await asyncio.sleep(0)
    yield made
    running.cancel()
    await asyncio.wait([running])


async def test_settled_messages_do_not_come_again_after_a_time_without_workers(broker, monkeypatch):
    """One that waits for its retry lies before them."""
    monkeypatch.setattr(module, "IDLE_SECONDS", 0.01)
    first = broker.dispatchers.of("g", TOPIC, 0)
    subscription = FakeSubscription(first)
    first.join(subscription)
    await until(lambda: first.table is not None and first.table.records.available(0.0))
    (lease,) = first.table.take("w", 10, 0.0)
    for offset in range(10):
        verdict = Verdict.ACK if offset else Verdict.NACK
        records = type(lease.records)(offset, offset + 1)
        first.table.settle("w", Settlement((subscription, offset), lease.ticket, records, verdict, 3600.0), 0)
    first.wake()
    await until(lambda: len(subscription.answers) == 10)
    first.leave(subscription, is_done=True)
    await until(lambda: first.table is None and not broker.dispatchers._running)
    second = broker.dispatchers.of("g", TOPIC, 0)
    second.join(FakeSubscription(second))
    await until(lambda: second.table is not None)
    assert second.table.next_offset == 10


@pytest.mark.parametrize(
    ("verdict", "awaited", "hurries"),
    [
        (pb.VERDICT_ACK, False, set()),
        (pb.VERDICT_ACK, None, {NEEDED_MS}),
        (pb.VERDICT_ACK, True, {AWAITED_MS}),
        (pb.VERDICT_NACK, False, {AWAITED_MS}),
    ],
)
async def test_an_outcome_is_stored_sooner_if_something_depends_on_it(broker, verdict, awaited, hurries):
    session = WorkSession(broker.dispatchers, SystemClock(), lambda *_: False, lambda *_: False, None)
    session.begin(WorkerOptions("g", "w"))
    session.start(1, TOPIC, 0)
    session.grant(10)
    async with asyncio.timeout(WAIT_SECONDS):
        (leased,) = (await taken(session, NOTHING)).leased
        asked = set()
        broker.dispatchers.of("g", TOPIC, 0)._step_writer._flush_timer.hurry = asked.add
        outcome = pb.Settlement(number=7, handle=1, ticket=leased.lease.ticket, end=1, verdict=verdict)
        rpc._handle_work_request(session, pb.WorkRequest(settlements=[outcome], awaited=awaited), "", "")
        assert asked == hurries
        assert [each.caller for each in (await taken(session, NOTHING)).settled] == [7]


@pytest.mark.parametrize("what", ["is_full", "leased_to", "letter_producer", "depth"])
async def test_a_step_that_holds_up_other_messages_is_stored_sooner(broker, monkeypatch, what):
    queue = Queue()
    queue.connect()
    table = queue.table
    dispatcher, asked = broker.dispatchers.of("g", TOPIC, 0), []
    dispatcher._step_writer._flush_timer.hurry = asked.append
    dispatcher._step_writer.store_soon(table)
    assert asked == []
    if what == "is_full":
        monkeypatch.setattr(available_records, "OPEN_MAX", 0)
    elif what == "depth":
        table.settings = replace(DEFAULTS, depth=1)
    else:
        setattr(table.changes.pending, what, 1)
    dispatcher._step_writer.store_soon(table)
    assert asked == [UNHURRIED_MS if what == "depth" else NEEDED_MS]


async def test_a_new_leader_waits_until_it_knows_what_is_committed(broker, monkeypatch):
    """It could not read what was leased before."""
    monkeypatch.setattr(Leader, "epoch_start", 10)
    table = broker.dispatchers.of("g", TOPIC, 0)
    bounds, table.partition.bounds = table.partition.bounds, lambda: Bounds(0, 7, 10)
    subscription = FakeSubscription(table)
    table.join(subscription)
    await asyncio.sleep(0)
    assert not subscription.is_connected
    table.partition.bounds = bounds
    table.wake()
    await until(lambda: subscription.is_connected)


async def test_a_broker_that_lost_its_lease_delivers_nothing(broker):
    """Rule Q3: another one may lead by now."""
    table = broker.dispatchers.of("g", TOPIC, 0)
    subscription = FakeSubscription(table)
    table.join(subscription)
    await until(lambda: subscription.is_connected)
    broker.has_lease = False
    table.wake()
    await until(lambda: subscription.error is not None)
    assert isinstance(subscription.error, BrokerNotReady)
    with pytest.raises(BrokerNotReady):
        broker.dispatchers.of("g", TOPIC, 0)


async def test_a_broker_that_has_its_lease_again_goes_on_where_it_was(broker):
    """Rule Q3: nobody else has led, so that only what was in work waits for its worker."""
    table = broker.dispatchers.of("g", TOPIC, 0)
    first = FakeSubscription(table)
    table.join(first)
    await until(lambda: first.is_connected and table.table.records.available(0.0))
    (lease,) = table.table.take("w", 3, time.monotonic())
    broker.has_lease = False
    table.wake()
    await until(lambda: first.error is not None)
    broker.has_lease = True
    assert broker.dispatchers.of("g", TOPIC, 0) is table
    second = FakeSubscription(table)
    second.worker = "another"
    table.join(second)
    await until(lambda: second.is_connected and not table.table.is_unlisted("another"))
    now = time.monotonic()
    assert table.table.take("another", 9, now)[0].records == (3, 10)
    table.table.connect("w", [(lease.ticket, lease.records)], now)
    table.table.settle("w", Settlement((first, 0), lease.ticket, lease.records, Verdict.ACK), 0)
    table.wake()
    await until(lambda: first.answers)
    assert not first.answers[0].lost


async def test_a_batch_is_read_and_sent_once_however_few_messages_a_worker_takes(broker):
    session = WorkSession(broker.dispatchers, SystemClock(), lambda *_: False, lambda *_: False, None)
    session.begin(WorkerOptions("g", "w"))
    session.start(1, TOPIC, 0)
    found = []
    async with asyncio.timeout(WAIT_SECONDS):
        while len(found) < 10:
            session.grant(1)
            found += (await taken(session, NOTHING)).leased
    assert [each.lease.records.start for each in found] == list(range(10))
    assert [each.batches for each in found] == [b"ten records"] + [b""] * 9
    assert broker.dispatchers.of("g", TOPIC, 0).partition.reads == 1
    session.close()


async def _idle_worker(broker, name="w"):
    """Return the session of a worker with credit, once the dispatcher has nothing to do."""
    session = WorkSession(broker.dispatchers, SystemClock(), lambda *_: False, lambda *_: False, None)
    session.begin(WorkerOptions("g", name))
    dispatcher = broker.dispatchers.of("g", TOPIC, 0)
    dispatcher.partition.stable_bounds = lambda: Bounds(0, dispatcher.partition.stable_end, 10)
    dispatcher.partition.stable_end = 0
    session.start(1, TOPIC, 0)
    session.grant(10)
    await until(lambda: dispatcher.table is not None and dispatcher.table.progress.leased_to)
    await until(lambda: not dispatcher._wake.is_set())
    return session


def _commit_ten(broker):
    dispatcher = broker.dispatchers.of("g", TOPIC, 0)
    dispatcher.partition.stable_end = 10
    dispatcher._watcher.wake()


async def test_new_messages_are_leased_without_a_turn_of_the_loop_or_a_stored_step(broker):
    session = await _idle_worker(broker)
    _commit_ten(broker)
    assert [each.lease.records for each in session.take().leased] == [(0, 10)]
    session.close()


async def test_a_queue_that_was_just_paused_leases_no_new_message(broker):
    session = await _idle_worker(broker)
    broker.settings = replace(DEFAULTS, is_paused=True)
    broker.dispatchers.follow_settings()
    _commit_ten(broker)
    assert session.take() is NOTHING
    session.close()


async def test_new_messages_that_a_stalled_worker_does_not_take_go_to_another(broker, monkeypatch):
    monkeypatch.setattr(module, "OFFER_SECONDS", 0.01)
    stalled, other = await _idle_worker(broker), await _idle_worker(broker, "another")
    _commit_ten(broker)
    assert other.take() is NOTHING
    async with asyncio.timeout(5):
        assert (await taken(other, NOTHING)).leased
    stalled.close()
    other.close()


async def test_what_cannot_be_read_takes_no_credit_from_other_partitions(broker):
    session = WorkSession(broker.dispatchers, SystemClock(), lambda *_: False, lambda *_: False, None)
    session.begin(WorkerOptions("g", "w"))
    session.start(1, TOPIC, 0)
    session.grant(5)
    partition = broker.dispatchers.of("g", TOPIC, 0).partition

    def read(*_):
        raise CorruptBatch(reason="a test")

    partition.read = read
    async with asyncio.timeout(WAIT_SECONDS):
        message = await taken(session, NOTHING)
    assert [handle for handle, _ in message.ended] == [1]
    assert session.credit.messages == 5
    session.close()


async def test_partitions_that_wait_for_the_same_credit_are_offered_to_others(broker):
    session = WorkSession(broker.dispatchers, SystemClock(), lambda *_: False, lambda *_: False, None)
    session.grant(1)
    first, second = (SimpleNamespace(is_ready=False) for _ in range(2))
    assert [session.ready(first), session.ready(second)] == [1, 0]


async def test_outcomes_that_wait_for_a_state_have_a_bound(broker, monkeypatch):
    monkeypatch.setattr(work, "UNREAD_MAX", 2)
    session = WorkSession(broker.dispatchers, SystemClock(), lambda *_: False, lambda *_: False, None)
    session.begin(WorkerOptions("g", "w"))
    session.start(1, TOPIC, 0)
    for offset in range(2):
        session.settle(1, [Settlement(offset, 1, Range(offset, offset + 1), Verdict.ACK)])
    reading = session.room()
    assert reading.send(None) is not None, "it waits"
    reading.close()
    async with asyncio.timeout(WAIT_SECONDS):
        await asyncio.gather(session.room(), taken(session, NOTHING))
    session.close()


async def test_dead_letters_that_a_leader_could_not_produce_do_not_wait_for_a_worker(broker):
    """Rule Q9: whoever looks at the queue has them produced."""
    key = ("g", TOPIC.hex(), 0)
    loaded = await broker.dispatchers._ask(LoadProgress(key, ((1, 0),), 10))
    assert await broker.dispatchers.view("g", TOPIC, 0) is not None
    assert not broker.dispatchers._running
    dead = Change(redeliveries=((3, Redelivery(5, reason="no", is_dead=True)),), leased_to=10)
    await broker.dispatchers._ask(StoreProgress(key, loaded.load, 1, dead))
    await broker.dispatchers.view("g", TOPIC, 0)
    assert list(broker.dispatchers._running) == [key]


async def test_a_subscription_that_another_leadership_has_overtaken_is_refused(broker):
    """Rule Q3."""
    broker.dispatchers.of("g", TOPIC, 0).leader.config = SimpleNamespace(leader_epoch=5)
    session = WorkSession(broker.dispatchers, SystemClock(), lambda *_: False, lambda *_: False, None)
    session.begin(WorkerOptions("g", "w"))
    session.start(1, TOPIC, 0, Start(leader_epoch=3))
    session.start(2, TOPIC, 0, Start(leader_epoch=4))
    async with asyncio.timeout(WAIT_SECONDS):
        ((handle, error),) = (await taken(session, NOTHING)).ended
    assert (handle, type(error)) == (1, NotLeader)


async def test_a_queue_does_not_look_empty_when_its_broker_has_just_got_its_lease_back(broker):
    dispatcher = broker.dispatchers.of("g", TOPIC, 0)
    broker.has_lease = False
    await until(lambda: dispatcher.table is not None)
    broker.has_lease = True
    assert describe(await broker.dispatchers.view("g", TOPIC, 0), 0, 10).ready == 10


async def test_a_new_leader_does_not_call_an_end_reached_that_it_has_not_seen(broker, monkeypatch):
    monkeypatch.setattr(Leader, "epoch_start", 10)
    monkeypatch.setattr(Partition, "bounds", lambda _: Bounds(0, 7, 10))
    await broker.dispatchers.view("g", TOPIC, 0)
    with pytest.raises(BrokerNotReady):
        await broker.dispatchers.view("g", TOPIC, 0, 10)

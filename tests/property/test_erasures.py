"""Erasures on simulated brokers: the simulation, its bugs, and rare cases (rules E1 to E5, rule E7)."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest
from msgspec import Raw

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.status import Status
from millpond.errors import (
    BrokerNotReady,
    ErasureIncomplete,
    InvalidConfig,
    InvalidRequest,
    NotEnoughReplicas,
    UnknownTopic,
)
from millpond.tasks._erasure import erase
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks.backends.cluster import STATE_CONFIG, ClusterPort
from millpond.wire.erasures import KEYS_MAX
from millpond_broker.coordinators.host import MachineHost
from millpond_broker.core.queues.pending_dead_letters import Letters
from millpond_broker.erasures.eraser import Eraser
from millpond_broker.replication.cleaner import Cleaner
from millpond_broker.storage.segment import segment_path
from tests.sim import erasures
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import play, replica, state_of, within

ANN, BOB = b"secret-00001", b"secret-00002"


async def _nothing(*_given):
    return None


BUGS = {
    "a broker confirms without a rewrite": ("on-disk", Cleaner, "erase", _nothing),
    "coordinators keep their past": ("on-disk", MachineHost, "trim_obsolete", lambda *_: 0),
}


@pytest.mark.parametrize("seed", range(3))
def test_erases_break_no_promise(seed):
    assert erasures.run(seed)["complete erases"] > 0


@pytest.mark.planted
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(monkeypatch, begin_search, bug):
    promise, owner, name, wrong = BUGS[bug]
    monkeypatch.setattr(owner, name, wrong)
    begin_search((owner, name))
    assert any(erasures.report_of(seed).anomaly == promise for seed in range(12))


async def fill(client, **config):
    await client.admin.create_topic("events", partitions=1, config=config)
    async with client.producer() as producer:
        await producer.send_many("events", [ANN, BOB, ANN], keys=[b"ann", b"bob", b"ann"])


async def read(client, topic="events"):
    async with client.consumer(topic, stop="end") as consumer:
        return [(record.offset, record.value) async for record in consumer]


def holders(world, secret=ANN):
    """The brokers whose disks have a secret."""
    hosts = world.hosts.items()
    return [key for key, host in hosts if any(it == secret for _, it in erasures.secrets_on(host.disk))]


def is_finished(world):
    return not any(it.waiting for it in world.image.erasures)


def test_a_dry_run_counts_and_a_repeated_erase_takes_the_later_records():
    async def story(world, client):
        await fill(client)
        assert (await client.admin.erase("events", keys=[b"ann"], dry_run=True)).records == 2
        assert holders(world) == [1, 2, 3]
        assert (await client.admin.erase("events", keys=[b"ann", b"nobody"])).records == 2
        assert holders(world) == []
        async with client.producer() as producer:
            await producer.send("events", b"later", key=b"ann")
        assert await read(client) == [(1, BOB), (3, b"later")]
        assert (await client.admin.erase("events", keys=[b"ann"])).records == 1
        assert (await client.admin.erase("events", keys=[b"ann"])).rewritten_bytes == 0

    play(story)


def test_an_empty_log_whose_file_is_gone_holds_up_no_erase():
    async def story(world, client):
        await client.admin.create_topic("events", partitions=1)
        await asyncio.sleep(5)
        world.hosts[2].disk.unlink(segment_path(replica(world, 2, "events").log.directory, 0))
        assert (await client.admin.erase("events", keys=[b"ann"], timeout=30)).remaining == ()

    play(story)


def test_nobody_gets_records_that_are_still_on_disk():
    """Simulated rewrites take no time, so the random simulation does not reach this moment."""

    async def story(world, client):
        await fill(client)
        with patch.object(Cleaner, "erase", side_effect=BrokerNotReady(reason="it is slow")):
            with pytest.raises(ErasureIncomplete):
                await client.admin.erase("events", keys=[b"ann"], timeout=5)
            async with client.worker("events", group="late") as worker:
                assert [it.value for it in await worker.poll(timeout=5)] == [BOB]
            assert (holders(world), await read(client)) == ([1, 2, 3], [(1, BOB)])

    play(story)


def test_a_tombstone_is_not_counted():
    async def story(_world, client):
        await fill(client, cleanup_policy="compact")
        options = [{}, {"dry_run": True}, {}]
        assert [(await client.admin.erase("events", keys=[b"bob"], **it)).records for it in options] == [
            1,
            0,
            0,
        ]

    play(story, brokers=1, voters=1)


def test_a_broker_that_was_down_erases_by_itself():
    async def story(world, client):
        await fill(client)
        world.hosts[3].kill()
        with pytest.raises(ErasureIncomplete):
            await client.admin.erase("events", keys=[b"ann"])
        assert (holders(world), await read(client)) == ([3], [(1, BOB)])
        world.hosts[3].start()
        await within(60, lambda: is_finished(world))
        assert holders(world) == []

    play(story)


def test_a_record_that_only_the_leader_has_acknowledged_is_erased():
    async def story(world, client):
        await fill(client)
        state = state_of(world, "events")
        follower = world.hosts[min(set(state.replicas) - {state.leader})]
        follower.speed.stall = 1.0
        async with client.producer(acks="leader") as producer:
            await producer.send("events", ANN, key=b"ann")
        follower.speed.stall = 0.0
        assert (await client.admin.erase("events", keys=[b"ann"])).records == 3
        assert holders(world) == []

    play(story)


def test_a_broker_that_is_no_replica_any_more_is_waited_for():
    async def story(world, client):
        await fill(client)
        away = state_of(world, "events").replicas[-1]
        world.hosts[away].kill()
        await client.admin.reassign("events", {0: sorted(set(world.hosts) - {away})}, wait=True)
        with pytest.raises(ErasureIncomplete):
            await client.admin.erase("events", keys=[b"ann"])
        world.hosts[away].start()
        await within(60, lambda: is_finished(world))
        assert holders(world) == []

    play(story, brokers=4)


def test_an_open_transaction_that_has_scheduled_a_message_holds_up_the_erase():
    async def story(world, client):
        await fill(client)
        async with client.producer(transactional_id="books") as producer:
            await producer.schedule("events", ANN, key=b"ann", delay=3600, id="reminder")
            async with producer.transaction():
                for number in range(20):
                    await producer.schedule("events", BOB, key=b"bob", delay=1, id=f"bob-{number}")
                with pytest.raises(ErasureIncomplete):
                    await client.admin.erase("events", keys=[b"ann"], timeout=10)
        await within(60, lambda: is_finished(world))
        await asyncio.sleep(5)
        assert (holders(world), [value for _, value in await read(client)]) == ([], [BOB] * 21)

    play(story)


@pytest.mark.parametrize("open_seconds", [2, 20])
def test_an_erase_of_a_queue_succeeds_only_if_its_open_transaction_ends_in_time(open_seconds):
    async def story(world, client):
        await fill(client)
        await client.admin.alter_queue("events", "mail", lease=10)
        async with client.producer(transactional_id="books") as producer, producer.transaction():
            await producer.send("events", ANN, key=b"ann")
            erasing = asyncio.create_task(client.admin.erase("events", keys=[b"ann"]))
            await asyncio.sleep(open_seconds)
        (outcome,) = await asyncio.gather(erasing, return_exceptions=True)
        assert isinstance(outcome, ErasureIncomplete) == (open_seconds == 20)
        assert (holders(world), await read(client)) == ([], [(1, BOB)])

    play(story)


def test_an_erase_fails_soon_if_a_partition_accepts_no_writes():
    async def story(world, client):
        await client.admin.create_topic("events", partitions=1, replicas=3, min_insync=3)
        await client.admin.alter_queue("events", "mail", lease=10)
        async with client.producer() as producer:
            await producer.send("events", ANN, key=b"ann")
        world.hosts[state_of(world, "events").replicas[-1]].kill()
        await asyncio.sleep(20)
        async with asyncio.timeout(120):
            with pytest.raises(NotEnoughReplicas):
                await client.admin.erase("events", keys=[b"ann"])

    play(story)


def test_an_erase_waits_for_a_dead_letter_that_is_being_written():
    async def story(world, client):
        await fill(client)
        await client.admin.alter_queue("events", "mail", order="key")
        world.may_be_logged = lambda _message: True
        async with client.worker("events", group="mail") as worker:
            with patch.object(Letters, "has_next", False):
                message, *_ = await worker.poll(1)
                message.reject(ANN.decode())
                await asyncio.sleep(1)
                erasing = asyncio.create_task(client.admin.erase("events", keys=[b"ann"]))
                await asyncio.sleep(1)
                assert not world.image.erasures
            await erasing
        await asyncio.sleep(5)
        assert holders(world) == []

    play(story)


def test_other_dead_letters_keep_their_reasons():
    async def story(world, client):
        await fill(client)

        async def handle(message):
            message.reject(f"no mailbox {message.value.decode()}")

        world.may_be_logged = lambda _message: True
        async with client.worker("events", group="mail", stop="end") as worker:
            await worker.run(handle)
        assert (await client.admin.erase("events", keys=[b"ann"])).records == 4
        (left,) = await client.admin.peek("events", "mail", state="dead")
        assert (left.record.key, BOB.decode() in left.reason, holders(world)) == (b"bob", True, [])

    play(story)


def test_a_follower_loses_an_expired_job_that_only_its_leader_has_compacted_away():
    state = "tasks.shop.state"
    status = Status(TaskCall("order-17", "bill", "default", Raw(b'{"customer":"%s"}' % ANN), 0, 0), "done")

    async def story(world, client):
        await client.admin.create_topic(state, partitions=1, config=STATE_CONFIG)
        async with client.table(state, lazy=True) as table:
            await table.set(b"job:order-17", encode(status))
            await table.delete(b"job:order-17")
        partition = state_of(world, state)
        follower = min(set(partition.replicas) - {partition.leader})
        world.hosts[follower].kill()
        await within(60, lambda: follower not in state_of(world, state).isr)
        await client.admin.compact_topic(state)
        world.hosts[follower].start()
        await within(60, world.is_whole)
        assert holders(world) == [follower]
        jobs = Jobs(ClusterPort(client, "shop"))
        await erase(jobs, (), field=f"customer={ANN.decode()}", dry_run=False, progress=None, timeout=60)
        assert holders(world) == []

    play(story)


def test_files_that_were_set_aside_are_listed_until_they_are_deleted():
    async def story(world, client):
        await fill(client)
        disk = world.hosts[2].disk
        segment = next(path for path, _ in erasures.secrets_on(disk) if path.suffix == ".log")
        aside = DATA_DIR / "set-aside" / f"{segment.parent.name}.jsonl"
        disk.make_directory(aside.parent)
        disk.open(aside, create=True).close()
        with pytest.raises(ErasureIncomplete) as caught:
            await client.admin.erase("events", keys=[b"ann"])
        assert str(aside) in caught.value.remaining
        disk.unlink(aside)
        await client.admin.erase("events", keys=[b"ann"])

    play(story)


def test_more_keys_than_one_erasure_takes():
    keys = [b"customer-%d" % n for n in range(KEYS_MAX + 10)]

    async def story(_world, client):
        await fill(client)
        assert (await client.admin.erase("events", keys=[*keys, b"ann", b"bob"])).records == 3

    play(story, brokers=1, voters=1)


def test_a_call_finishes_more_keys_than_the_cluster_has_room_for(monkeypatch):
    monkeypatch.setattr("millpond.admin._erasures.KEYS_MAX", 10)
    monkeypatch.setattr("millpond_broker.erasures.eraser.WEIGHT_MAX", 70)
    monkeypatch.setattr("millpond_broker.core.metadata.erasures.WEIGHT_MAX", 70)
    keys = [b"%03d" % n for n in range(200)]

    async def story(world, client):
        await client.admin.create_topic("events", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("events", [ANN] * len(keys), keys=keys)
        halves = await asyncio.gather(*(client.admin.erase("events", keys=keys[at::2]) for at in (0, 1)))
        assert halves[0].by_key | halves[1].by_key == dict.fromkeys(keys, 1)
        assert holders(world) == []

    play(story)


def test_each_key_has_its_count_and_the_misspelled_one_is_named():
    async def story(_world, client):
        await fill(client)
        async with client.producer() as producer:
            await producer.schedule("events", b"later", key=b"cy", delay=3600)
        for dry_run in (True, False):
            erasure = await client.admin.erase("events", keys=[b"ann", b"Bob", b"cy"], dry_run=dry_run)
            assert (erasure.by_key, erasure.unmatched) == ({b"ann": 2, b"Bob": 0, b"cy": 1}, (b"Bob",))

    play(story)


def test_concurrent_erases_have_their_real_counts_also_if_they_begin_twice():
    keys, begin, clean = [b"%d" % n for n in range(30)], Eraser.begin, Cleaner.erase

    async def begin_twice(eraser, command):
        await begin(eraser, command)
        return await begin(eraser, command)

    async def clean_slowly(*arguments):
        await asyncio.sleep(0.5)
        await clean(*arguments)

    async def story(_world, client):
        async def erase_one(key):
            await asyncio.sleep(0.1 * int(key))
            return (await client.admin.erase("events", keys=[key])).records

        await client.admin.create_topic("events", partitions=3)
        async with client.producer() as producer:
            await producer.send_many("events", [ANN] * 5 * len(keys), keys=keys * 5)
        with patch.object(Eraser, "begin", begin_twice), patch.object(Cleaner, "erase", clean_slowly):
            assert await asyncio.gather(*map(erase_one, keys)) == [5] * len(keys)

    play(story)


def test_a_retained_mqtt_message_goes_with_its_topic_and_only_it_leaves_a_tombstone():
    async def story(world, client):
        await client.admin.create_topic("mqtt.messages", partitions=1)
        await client.admin.create_topic("mqtt.retained", partitions=1, config={"cleanup_policy": "compact"})
        async with client.producer() as producer:
            await producer.send_many("mqtt.messages", [ANN, ANN], keys=[b"home/ann", b"car/ann"])
            await producer.send("mqtt.retained", ANN, key=b"home/ann")
        erasure = await client.admin.erase("mqtt.messages", keys=[b"home/ann", b"car/ann"])
        assert (erasure.by_key, len(erasure.kept), holders(world)) == ({b"home/ann": 2, b"car/ann": 1}, 1, [])
        assert await read(client, "mqtt.retained") == [(1, None)]

    play(story, brokers=1, voters=1)


def test_what_cannot_be_erased_is_rejected():
    async def story(_world, client):
        await fill(client)
        async with client.producer() as producer:
            await producer.send("events", ANN, key=b"ann", priority="high")
        (part,) = [it.name for it in await client.admin.list_topics() if it.name.startswith("events.")]
        for topic, keys, error in [
            ("nothing", [b"ann"], UnknownTopic),
            (part, [b"ann"], InvalidRequest),
            ("__queues", [b"ann"], UnknownTopic),
            ("events", [], InvalidConfig),
            *(("events", wrong, TypeError) for wrong in (b"ann", "ann", ["ann"], [None])),
        ]:
            with pytest.raises(error):
                await client.admin.erase(topic, keys=keys)
        assert (await client.admin.erase("events", keys=[b"ann"])).records == 3

    play(story, brokers=1, voters=1)

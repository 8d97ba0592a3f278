"""Power loss and process death at any file operation: what was acknowledged is there, in order."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Literal

import pytest

from millpond import embedded
from millpond.embedded import worker as worker_module
from millpond.errors import MillpondError, PartialDelivery
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.support.awake import awake
from tests.unit.sdk.embedded.taking import taken
from tests.unit.sdk.embedded.watched import WatchedFiles, end_thread

pytestmark = pytest.mark.simulations


HOME = Path("/queue")
Place = tuple[int, int]
Pair = tuple[bytes, bytes]
CONFIG = {"segment_bytes": 4096}
"""Small segments: a run of a few dozen records rolls several times."""


class History:
    """What a run was told, and what it may find afterwards."""

    def __init__(self) -> None:
        self.acknowledged: dict[Place, Pair] = {}
        self.attempted: list[Pair] = []
        self.committed = 0
        self.committing = 0

    def run(self, queue: embedded.Queue, random: Random, steps: int) -> None:
        """Produce, alone and by many, and commit what partition 0 has."""
        for _ in range(steps):
            n = len(self.attempted)
            count = random.choice((1, 1, 1, 7))
            pairs = [(b"%d" % random.randrange(5), b"%06d" % (n + m) * 40) for m in range(count)]
            self.attempted += pairs
            if count == 1:
                self.acknowledged[queue.produce(*pairs[0])] = pairs[0]
            else:
                self.acknowledged.update(zip(queue.produce_many(pairs), pairs, strict=True))
            if random.random() < 0.3:
                self.commit(queue)

    def commit(self, queue: embedded.Queue) -> None:
        record = next(queue.consume("group", partitions=[0], timeout=0), None)
        if record is not None:
            self.committing = record.offset + 1
            queue.commit("group", record)
            self.committed = self.committing

    def check(self, queue: embedded.Queue) -> None:
        """Acknowledged ⊆ recovered ⊆ attempted, offsets without a hole, each key in order."""
        found = {
            (record.partition, record.offset): (record.key, record.value)
            for record in queue.consume("reader", timeout=0)
        }
        for place, pair in self.acknowledged.items():
            assert found.get(place) == pair, f"{place} was acknowledged"
        assert set(found.values()) <= set(self.attempted)
        assert len(set(found.values())) == len(found), "nothing is there twice"
        offsets: dict[int, list[int]] = defaultdict(list)
        order: dict[bytes, list[bytes]] = defaultdict(list)
        for (partition, offset), (key, value) in sorted(found.items()):
            offsets[partition].append(offset)
            assert key is not None
            assert value is not None
            order[key].append(value)
        assert all(numbers == list(range(len(numbers))) for numbers in offsets.values())
        assert all(values == sorted(values) for values in order.values())
        committed = queue._store.offsets.get("group", 0) or 0
        assert committed in (self.committed, self.committing)


def opened(files: SimFiles, flush: Literal["commit", "interval"] = "commit") -> embedded.Queue:
    return embedded.open(HOME, partitions=2, flush=flush, config=CONFIG, files=files)


def operations_of(seed: int, *, fresh: bool) -> int:
    """How many file operations a whole run takes."""
    files = SimFiles(Random(seed))
    if not fresh:
        opened(files).close()
    before = files.operations
    queue = opened(files)
    History().run(queue, Random(seed), STEPS)
    queue.close()
    return files.operations - before


STEPS = 30


@pytest.mark.parametrize("seed", range(3))
def test_power_loss_at_any_operation_keeps_what_was_acknowledged(seed: int) -> None:
    """From the first open to the last close; and what was found once is found again."""
    total = operations_of(seed, fresh=True)
    assert total > 200
    for operations in range(total):
        files = SimFiles(Random(seed * 10_000 + operations))
        files.crash_after(operations)
        history = History()
        try:
            queue = opened(files)
            history.run(queue, Random(seed), STEPS)
            queue.close()
        except SimulatedCrash:
            pass
        files.crash()
        with opened(files) as queue:
            history.check(queue)
        with opened(files) as queue:
            history.check(queue)


@pytest.mark.parametrize("flush", ["commit", "interval"])
def test_death_of_the_process_at_any_operation_keeps_what_was_acknowledged(
    flush: Literal["commit", "interval"],
) -> None:
    """The page cache survives, so flush=interval loses nothing either."""
    total = operations_of(1, fresh=False)
    for operations in range(0, total, 2):
        files = SimFiles(Random(operations))
        opened(files, flush).close()
        history = History()
        queue = opened(files, flush)
        files.crash_after(operations)
        try:
            history.run(queue, Random(1), STEPS)
            queue.close()
        except SimulatedCrash:
            end_thread(queue)
        files.kill()
        with opened(files, flush) as queue:
            history.check(queue)


@pytest.mark.parametrize("seed", range(40))
def test_a_life_of_crashes_failed_syncs_and_full_disks_keeps_what_was_acknowledged(
    seed: int,
) -> None:
    """Crash after crash on one disk, recoveries included, with errors of the disk in between."""
    random = Random(seed)
    files = SimFiles(random, whole_system_sync=seed % 2 == 0)
    history = History()
    for _ in range(12):
        files.crash_after(random.randrange(1, 120))
        if random.random() < 0.3:
            files.fail_next_sync(written=random.random())
        if random.random() < 0.3:
            files.capacity_bytes = sum(len(pages.cached) for pages in files._all_pages()) + random.randrange(
                9000
            )
        try:
            queue = opened(files)
            for _ in range(20):
                try:
                    history.run(queue, random, 1)
                except PartialDelivery as partial:
                    pairs = history.attempted[-len(partial.result) :]
                    placed = zip(partial.result, pairs, strict=True)
                    history.acknowledged.update({place: pair for place, pair in placed if place is not None})
                except MillpondError:
                    files.capacity_bytes = None
            queue.close()
        except (SimulatedCrash, MillpondError):
            pass
        files.heal()
        files.capacity_bytes = None
        files.crash()
    with opened(files) as queue:
        history.check(queue)
    assert history.acknowledged


RETRIES = [0.0] * 9


@pytest.mark.parametrize("is_power_loss", [True, False])
def test_a_crash_at_any_operation_undoes_no_outcome_and_loses_no_message(
    monkeypatch: pytest.MonkeyPatch, *, is_power_loss: bool
) -> None:
    """What a worker was told is settled does not come again, and what it has not acknowledged does.

    An acknowledgement that was written and not yet synced at the crash may hold or not.
    """
    monkeypatch.setattr(worker_module, "CLOSE_SECONDS", 1.0)  # the disk that it waits for does not come back

    def run(queue: embedded.Queue, produced: set[bytes], done: set[bytes], settled: set[bytes]) -> None:
        for number in range(4):
            value = b"%d" % number
            queue.produce(None, value)
            produced.add(value)
        with queue.worker("group", retries=RETRIES) as worker:
            for count, message in enumerate(worker, start=1):
                done.add(message.value)
                (message.reject("no") if message.value == b"2" else message.ack()).result(30)
                settled.add(message.value)
                if count == 4:
                    break

    def left(queue: embedded.Queue, expected: set[bytes]) -> set[bytes]:
        found, deadline = set[bytes](), awake() + 30
        with queue.worker("group", retries=RETRIES) as worker:
            while not found >= expected and awake() < deadline:
                found |= {message.value for message in worker.poll(timeout=0.02)}
                found |= {letter.value for letter in queue.dead_letters()}
            return found | {message.value for message in worker.poll(timeout=0.02)}

    files = SimFiles(Random(0))
    opened(files).close()
    before = files.operations
    with opened(files) as queue:
        run(queue, set(), set(), set())
    total = files.operations - before
    for operations in range(0, total, 5):
        files = SimFiles(Random(operations))
        opened(files).close()
        produced, done, settled = set[bytes](), set[bytes](), set[bytes]()
        queue = None
        files.crash_after(operations)
        try:
            queue = opened(files)
            run(queue, produced, done, settled)
            queue.close()
        except (SimulatedCrash, MillpondError):
            if queue is not None:
                for group in queue._store.work._groups.values():
                    group._thread.join()
        files.crash() if is_power_loss else files.kill()
        with opened(files) as queue:
            expected = produced - (done - {b"2"})  # which is a dead letter
            found = left(queue, expected)
        assert found >= expected
        assert not found & settled - {b"2"}


@pytest.mark.parametrize("is_power_loss", [True, False])
def test_a_crash_at_any_operation_loses_and_repeats_nothing_of_others(*, is_power_loss: bool) -> None:
    """Of the queue and of the producer at once."""

    def run(files: SimFiles, acknowledged: list[bytes], attempted: list[bytes]) -> None:
        with embedded.producer(HOME, files=files) as producer:
            queue = embedded.open(HOME, partitions=2, config={"segment_bytes": 4096}, files=files)
            for number in range(6):
                values = [b"%d-%d" % (number, each) for each in range(1 + number % 3)]
                attempted += values
                producer.produce_many([(value, value * 30) for value in values])
                acknowledged += values
                if number % 2:
                    queue._store.intake.take_in()
            queue.close()

    def prepared(seed: int) -> SimFiles:
        files = SimFiles(Random(seed))
        embedded.open(HOME, partitions=2, files=files).close()
        return files

    files = prepared(0)
    before = files.operations
    run(files, [], [])
    total = files.operations - before
    assert total > 50
    for operations in range(0, total, 2):
        files, acknowledged, attempted = prepared(operations), list[bytes](), list[bytes]()
        files.crash_after(operations)
        with suppress(SimulatedCrash, MillpondError):
            run(files, acknowledged, attempted)
        files.crash() if is_power_loss else files.kill()
        with embedded.open(HOME, files=files) as queue:
            keys = [
                key
                for key, _ in [(record.key, record.value) for record in queue.consume("reader", timeout=0)]
            ]
        with embedded.open(HOME, files=files) as queue:
            assert keys == [
                key
                for key, _ in [(record.key, record.value) for record in queue.consume("reader", timeout=0)]
            ]
        assert len(set(keys)) == len(keys)
        assert set(acknowledged) <= set(keys) <= set(attempted)


@pytest.mark.parametrize("flush", ["commit", "interval"])
def test_a_crash_at_any_operation_of_producing_or_purging_loses_and_doubles_no_dead_letter(flush) -> None:
    keys = [b"%d" % number for number in range(6)]

    def open_on(files: SimFiles | WatchedFiles) -> embedded.Queue:
        config = {"flush_interval_ms": 3_600_000} if flush == "interval" else {}
        return embedded.open(HOME, partitions=1, flush=flush, config=config, files=files)

    def reject_all(queue: embedded.Queue, order: int) -> None:
        counts = queue.describe("g")
        with queue.worker("g", retries=RETRIES) as worker:
            messages = taken(worker, counts.ready + counts.waiting)[::order]
            queue._store.work.change("g", 0, lambda _: [each.reject(each.key.decode()) for each in messages])

    def remember(operation: str, _path: Path) -> None:
        if operation not in ("read", "open", "list"):
            moments.append((disk.clone(Random(0)), allowed))

    files, moments, allowed = WatchedFiles(), [], [keys]
    files.inner = disk = SimFiles(Random(0))
    with open_on(files) as queue:
        queue.worker("g").close()
        queue.produce_many([(key, b"v") for key in keys])
    with open_on(files) as queue:
        files.hook = remember
        reject_all(queue, 1)
        assert queue.redrive("g", dry_run=True) == len(keys)  # it waits until all are produced
        for count, before, after in ((2, keys, keys[2:]), (4, keys[2:], [])):
            allowed = [before, after]
            assert queue.purge("g", state="dead", limit=count) == count
        allowed = [[]]
    assert len(moments) > 20
    for number, (moment, expected) in enumerate(moments):
        for seed in range(3):
            left = moment.clone(Random(3 * number + seed))
            left.crash() if seed else left.kill()
            with open_on(left) as queue:
                reject_all(queue, -1)  # in another order, which shows a sequence number that is used twice
                count = queue.redrive("g", dry_run=True)
                found = sorted(letter.key for letter in queue.dead_letters())
                assert found in expected, (number, seed)
                assert queue.describe("g").dead == count == len(found), (number, seed)

"""Dead letters of an embedded queue share their syncs, and leave the disk when they are old or purged."""

from __future__ import annotations

import asyncio
import errno
import math
import shutil
import time
from contextlib import closing
from datetime import timedelta
from itertools import count

import pytest

from millpond import embedded
from millpond.embedded import _letters
from millpond.embedded._reserved import open_with_reserve
from millpond.errors import InvalidConfig
from millpond.tasks import App
from millpond.wire.jobs import FAILED_MS
from millpond.wire.ranges import OffsetSet
from millpond_broker.storage.document import read_document, write_document
from millpond_broker.storage.files import OsFiles
from tests.support.waiting import block_until, until
from tests.unit.sdk.embedded.taking import taken
from tests.unit.sdk.embedded.watched import WatchedFiles


@pytest.fixture
def days(monkeypatch):
    """How many days have passed for dead letters."""
    passed = [0]
    monkeypatch.setattr(_letters, "_now_ms", lambda: round(1000 * (time.time() + passed[0] * 86_400)))
    monkeypatch.setattr(_letters, "TRIM_SECONDS", 0.0)
    monkeypatch.setattr(_letters, "SWEEP_SECONDS", 0.0)
    return passed


def opened_as_before(directory, **options):
    return embedded.open(directory, partitions=1, **{"files": WatchedFiles(syncs_really=False)} | options)


def opened(directory, **options):
    """With 30 days on the calendar, so that a test can let many pass at once."""
    return opened_as_before(directory, **{"keep_dead_letters": timedelta(days=30)} | options)


def fail(queue, *keys, value=b"v"):
    queue.produce_many([(key, value) for key in keys])
    with queue.worker("g") as worker:
        for message in taken(worker, len(keys)):
            message.reject("no")
    block_until(lambda: keys[-1] in letters(queue))


def letters(queue):
    return [letter.key for letter in queue.dead_letters()]


def stored_bytes(directory):
    return sum(path.stat().st_size for path in directory.glob("**/queue.dlq-*/*.log"))


def test_many_letters_share_their_syncs_and_a_purge_frees_their_space(directory):
    files, keys, synced = WatchedFiles(syncs_really=False), [b"%d" % n for n in range(1200)], []
    files.hook = lambda operation, path: synced.append(path) if operation == "sync" else None
    with opened(directory, files=files) as queue:
        queue.produce_many([(key, b"v") for key in keys])
        with queue.worker("g") as worker:
            messages = taken(worker, len(keys))
            # In the group's thread, so that all are dead before it produces the first.
            queue._store.work.change("g", 0, lambda _table: [each.reject("no") for each in messages])
        block_until(lambda: letters(queue) == keys)
        assert sum(path.match("queue.dlq-*/*.log") for path in synced) in (3, 4), "500, 500, 200; creation"
        assert queue.purge("g", state="dead") == 1200
        assert (letters(queue), stored_bytes(directory)) == ([], 0)


@pytest.mark.parametrize("removed", [0, 3, 6])
def test_a_kill_after_a_batch_doubles_and_loses_nothing_even_if_its_messages_go(directory, removed):
    files, keys = WatchedFiles(syncs_really=False), [b"%d" % n for n in range(6)]
    killed, producers = directory.with_name("killed"), []

    def copy(operation, path):
        if operation == "sync" and path.match("queue.dlq-*/*.log"):
            shutil.copytree(directory, killed, dirs_exist_ok=True)
            producers.append(queue._store.work._groups["g"]._tables[0].letters.producer)

    with opened(directory, files=files) as queue, queue.worker("g") as worker:
        queue.produce_many([(key, b"v") for key in keys])
        messages, files.hook = taken(worker, len(keys)), copy
        queue._store.work.change("g", 0, lambda _table: [each.reject("no") for each in messages])
        block_until(lambda: letters(queue) == keys)
        files.hook = lambda _operation, _path: None
    assert {each.together for each in producers} == {0}, "released versions fail at a stored batch size"
    with opened(killed) as queue:
        queue._store.data[0].log.trim(removed)
        fail(queue, b"next")
        assert letters(queue) == [*keys, b"next"]


def test_large_letters_go_in_smaller_batches(directory, monkeypatch):
    monkeypatch.setattr(_letters, "_TOGETHER_BYTES", 25_000)
    with opened(directory) as queue:
        fail(queue, *(b"%d" % n for n in range(9)), value=bytes(10_000))
        assert max(len(queue._store.work.letters.read(offset, 1)) for offset in range(9)) <= 2


def test_letters_go_after_thirty_days_while_the_queue_is_open_or_when_it_opens(directory, days):
    with opened(directory) as queue:
        fail(queue, b"old")
        assert queue.cancel_message("g", key=b"old").state == "dead"
        days[0] = 29
        fail(queue, b"new")
        assert letters(queue) == [b"old", b"new"]
        days[0] = 31
        block_until(lambda: letters(queue) == [b"new"])
        assert (queue.describe("g").dead, queue.redrive("g", keys=[b"old"])) == (1, 0)
    with opened(directory) as queue:
        assert (queue.describe("g").dead, queue.describe("g").ready) == (1, 0)
    days[0] = 60
    with opened(directory) as queue:
        assert (letters(queue), queue.describe("g").dead, stored_bytes(directory)) == ([], 0, 0)
        fail(queue, b"next")
        assert (queue.describe("g").dead, queue.redrive("g")) == (1, 1)


@pytest.mark.parametrize("every_days", [1, 40])
def test_by_default_a_letter_goes_on_the_thirtieth_later_day_of_use(directory, days, monkeypatch, every_days):
    noon_ms = (int(time.time()) // 86_400 * 24 + 12) * 3_600_000
    ticks = count()
    monkeypatch.setattr(_letters, "_now_ms", lambda: noon_ms + days[0] * 86_400_000 + next(ticks))
    with opened_as_before(directory) as queue:
        fail(queue, b"k")
    for visit in range(1, 31):
        days[0] += every_days
        for _ in range(2 if visit == 1 else 1):  # a day counts once
            with opened_as_before(directory) as queue:
                assert letters(queue) == ([b"k"] if visit < 30 else [])


def test_an_app_keeps_a_failed_job_for_thirty_days_of_use(tmp_path, days, monkeypatch):
    monkeypatch.setattr("millpond.embedded.keys._now_ms", _letters._now_ms)

    def visit():
        with closing(
            open_with_reserve(tmp_path, {"cleanup_policy": "compact", "key_index": "true"})
        ) as state:
            keys = state._store.keys
            list(keys.work(state._store.data[0]))
            table = state.table(lazy=True)
            if not days[0]:
                table.set(b"failed", b"1", ttl=FAILED_MS / 1000)
                table.set(b"done", b"1", ttl=86_400)
            return [key for key in (b"failed", b"done") if table.get(key) is not None]

    assert visit() == [b"failed", b"done"]
    days[0] = 100
    for _ in range(28):
        days[0] += 1
        assert visit() == [b"failed"]
    days[0] += 1
    visit()
    days[0] += 2
    assert visit() == []


def test_days_count_while_a_queue_with_a_worker_stays_open(directory, days):
    with opened_as_before(directory) as queue:
        fail(queue, b"k")
        days[0] = 100
        for _ in range(28):
            days[0] += 1
            queue._store.work.trim_letters()
        assert letters(queue) == [b"k"]
        for _ in range(2):
            days[0] += 1
            queue._store.work.trim_letters()
        assert letters(queue) == []


def test_thirty_days_that_a_user_has_chosen_stay_on_the_calendar(directory, days):
    with opened_as_before(directory) as queue:
        fail(queue, b"k")
    opened(directory, keep_dead_letters=timedelta(days=30)).close()
    days[0] = 31
    with opened_as_before(directory) as queue:
        assert letters(queue) == []


def test_the_time_can_be_chosen(directory, days):
    with opened(directory) as queue:
        fail(queue, b"k")
    days[0] = 100
    for keep, left in ((None, [b"k"]), (timedelta(days=101), [b"k"]), (99 * 86_400, [])):
        with opened(directory, keep_dead_letters=keep) as queue:
            assert letters(queue) == left
    for keep in (0, -1, math.nan):
        with pytest.raises(InvalidConfig, match="keep_dead_letters"):
            opened(directory, keep_dead_letters=keep)


@pytest.mark.parametrize("keep", [None, timedelta(days=365)])
def test_a_look_at_a_queue_or_its_backup_keeps_to_the_chosen_time(directory, days, keep):
    copy = directory.with_name("copy")
    with opened(directory) as queue:
        queue.backup(copy)
    with opened(directory, keep_dead_letters=keep) as queue:
        fail(queue, b"k")
        queue.backup(copy)
    days[0] = 100
    for path in (directory, copy):
        with opened_as_before(path) as queue:
            assert letters(queue) == [b"k"]


def test_a_redriven_letter_stays_until_it_is_handled(directory, days):
    with opened(directory) as queue:
        fail(queue, b"k")
        assert queue.redrive("g") == 1
    days[0] = 31
    with opened(directory) as queue, queue.worker("g") as worker:
        taken(worker, 1)[0].ack().result()
        assert letters(queue) == []
    opened(directory).close()
    assert stored_bytes(directory) == 0


def test_letters_of_an_earlier_version_stay_until_they_are_purged(directory, days, caplog):
    with with_a_letter_that_stays(directory, days) as queue:
        fail(queue, b"later")
    days[0] = 62
    with opened(directory) as queue:
        assert letters(queue) == [b"stays"]
        assert "group g has some from an earlier version" in caplog.text
        assert queue.purge("g", state="dead", limit=1) == 1
        assert (letters(queue), stored_bytes(directory)) == ([], 0)


def with_a_letter_that_stays(directory, days):
    """The letter is from an earlier version, and past its time."""
    with opened(directory) as queue:
        fail(queue, b"stays")
    settings = read_document(OsFiles(), directory / "queue", "queue")
    del settings["letters_expire_from"]
    write_document(OsFiles(), directory / "queue", "queue", settings)
    days[0] = 31
    return opened(directory)


@pytest.mark.parametrize("work_seconds", [0.0, 10.0])
def test_a_letter_that_stays_keeps_no_others_on_the_disk(directory, days, monkeypatch, work_seconds):
    monkeypatch.setattr(_letters, "_SEGMENT_BYTES", 30_000)
    monkeypatch.setattr(_letters, "TRIM_WORK_SECONDS", work_seconds)
    copy, kept = directory.with_name("copy"), [b"stays", b"young"]
    with with_a_letter_that_stays(directory, days) as queue:
        for number in range(8):
            fail(queue, b"%d" % number, value=bytes(10_000))
            if number == 1:
                queue.backup(copy)
        days[0] += 20
        fail(queue, b"young")
        assert (queue.describe("g").dead, stored_bytes(directory) > 80_000) == (10, True)
        days[0] += 20
        block_until(lambda: letters(queue) == kept)
        assert (queue.describe("g").dead, stored_bytes(directory) < 2000) == (2, True)
        queue.backup(copy)
    assert stored_bytes(copy) < 2000
    for path in (directory, copy):
        with opened(path) as queue:
            assert [each.record.key for each in queue.peek("g", state="dead")] == kept
            assert (queue.describe("g").dead, queue.redrive("g", keys=[b"3"]), queue.redrive("g")) == (
                2,
                0,
                2,
            )
            with queue.worker("g") as worker:
                assert sorted(each.key for each in taken(worker, 2)) == kept


def test_only_the_redriven_letters_of_a_batch_stay_even_without_keys_and_values(directory, days):
    copy = directory.with_name("copy")
    with opened(directory) as queue:
        queue.produce_many([(None, None)] * 5)
        with queue.worker("g") as worker:
            messages = taken(worker, 5)
            queue._store.work.change("g", 0, lambda _table: [each.reject("no") for each in messages])
        assert [queue.redrive("g", id=f"queue-0-{offset}") for offset in (0, 3)] == [1, 1]
    days[0] = 31
    with opened(directory) as queue:
        with queue._store.work.letters.keeping(OffsetSet([(0, 2), (3, 5)])) as left:
            assert list(left) == [(0, 1), (3, 4)], "a redrive that chose more before does not count those"
        queue.backup(copy)
    for path in (directory, copy):
        with opened(path) as queue:
            assert (queue.describe("g").dead, queue.describe("g").ready) == (0, 2)
            with queue.worker("g") as worker:
                assert sorted(each.offset for each in taken(worker, 2)) == [0, 3]


@pytest.mark.simulations
def test_a_kill_at_any_step_of_deleting_behind_a_letter_loses_no_other(directory, days):
    with with_a_letter_that_stays(directory, days) as queue:
        fail(queue, b"old")
        days[0] += 20
        fail(queue, b"young")
    days[0] += 20
    files, kills = WatchedFiles(syncs_really=False), []

    def kill(operation, path):
        if operation != "read" and "queue.dlq-" in str(path):
            kills.append(shutil.copytree(directory, directory.with_name(f"killed-{len(kills)}")))

    files.hook = kill
    opened(directory, files=files).close()
    assert any(any(killed.glob("**/*.cleaned")) for killed in kills)
    for killed in kills:
        with opened(killed) as queue:
            assert letters(queue) == [b"stays", b"young"]


@pytest.mark.parametrize("flush", ["commit", "interval"])
def test_letters_go_behind_one_from_the_future_and_on_a_nearly_full_disk(directory, days, flush):
    files, errors = WatchedFiles(syncs_really=False), [OSError(errno.ENOSPC, "full")]
    rename = files.rename

    def rename_but_once(old, new):
        if new.suffix == ".cleaned" and errors:
            raise errors.pop()
        rename(old, new)

    files.rename, files.free_bytes = rename_but_once, lambda _path: 1 << 20
    days[0] = 3650
    with opened(directory, flush=flush) as queue:
        fail(queue, b"future")
        days[0] = 0
        fail(queue, b"old")
    days[0] = 31
    with opened(directory, flush=flush, files=files) as queue:
        assert not errors
        fail(queue, b"new")
        block_until(lambda: letters(queue) == [b"future", b"new"])


def test_no_letter_goes_from_the_middle_of_the_log_during_a_backup(directory, days):
    with with_a_letter_that_stays(directory, days) as queue:
        fail(queue, b"old")
    files, copy, seen = WatchedFiles(syncs_really=False), directory.with_name("copy"), []

    def let_time_pass(_operation, path):
        if path.is_relative_to(copy) and not seen:
            days[0] += 31
            queue._store.work.trim_letters()
            seen.extend(each.key for each in queue._store.work.letters.read(0))

    with opened(directory, files=files) as queue:
        queue.backup(copy)
        files.hook = let_time_pass
        queue.backup(copy)
        queue._store.work.trim_letters()
        assert (seen, letters(queue)) == ([b"stays", b"old"], [b"stays"])


def test_many_short_looks_share_one_rewrite_which_spares_a_letter_redriven_since(
    directory, days, monkeypatch
):
    with with_a_letter_that_stays(directory, days) as queue:
        fail(queue, b"a", b"b", b"c")
    monkeypatch.setattr(_letters, "TRIM_WORK_SECONDS", 0.0)
    with opened(directory) as queue:
        days[0] += 31
        for _ in range(3):
            queue._store.work.letters.trim_if_due(queue._store.work._progress_of_letters())
        assert (len(letters(queue)), queue.redrive("g", keys=[b"a"])) == (4, 1)
        block_until(lambda: letters(queue) == [b"stays", b"a"])


def test_a_damaged_letter_holds_up_no_job_and_loses_no_later_letter(directory, days, monkeypatch, caplog):
    monkeypatch.setattr(_letters, "_SEGMENT_BYTES", 30_000)
    with with_a_letter_that_stays(directory, days) as queue:
        for number in range(8):
            fail(queue, b"%d" % number, value=bytes(10_000))
    segment = sorted(directory.glob("**/queue.dlq-*/*.log"))[1]
    with segment.open("r+b") as file:
        file.seek(15_000)
        file.write(b"damage")
    days[0] += 31
    with opened(directory) as queue, queue.worker("g") as worker:
        for key in (b"bad", b"good", b"good"):
            queue.produce(key, b"v")
            (message,) = taken(worker, 1)
            (message.reject("no") if key == b"bad" else message.ack()).result()
        assert queue._store.work.letters.is_damaged
    assert "work queue g waits" not in caplog.text
    shutil.rmtree(segment.parent)
    with opened(directory) as queue, queue.worker("g"):
        block_until(lambda: letters(queue) == [b"bad"])


@pytest.mark.parametrize("is_first", [True, False])
def test_a_backup_after_a_purge_takes_no_new_letter_for_a_purged_one(directory, is_first):
    copy = directory.with_name("copy")
    with opened(directory) as queue:
        fail(queue, b"a")
        if not is_first:
            queue.backup(copy)
        fail(queue, b"b")
        queue.purge("g", state="dead")
        queue.backup(copy)
    with opened(copy) as queue:
        fail(queue, b"c")
        assert (letters(queue), queue.describe("g").dead) == ([b"c"], 1)


def test_no_letter_is_produced_while_a_backup_reads_the_progress(directory):
    files, pauses = WatchedFiles(syncs_really=False), set()

    def watch(operation, path):
        if operation == "read" and path.is_relative_to(directory) and path.match("__queues-*/*.log"):
            pauses.add(queue._store.work.letters.producing.locked())

    with opened(directory, files=files) as queue:
        fail(queue, b"k")
        files.hook = watch
        queue.backup(directory.with_name("copy"))
        assert pauses == {True}


@pytest.mark.parametrize("is_purged", [True, False])
def test_the_failed_jobs_of_an_app_go_too(directory, days, is_purged):
    app = App("shop", directory=directory)

    @app.task(name="broken", retries=0)
    async def broken() -> None:
        raise ValueError("no")

    async def run() -> None:
        async with app.running():
            await broken.aenqueue()
            await until(lambda: stored_bytes(directory))

    try:
        asyncio.run(run())
        assert len(app.jobs(state="failed")) == 1
        app.close()
        if is_purged:
            with embedded.open(directory / "queue-default") as queue:
                assert queue.purge("tasks", state="dead") == 1
        else:
            for days[0] in range(100, 131):
                embedded.open(directory / "queue-default").close()
        assert (app.jobs(state="failed"), stored_bytes(directory)) == ([], 0)
    finally:
        app.close()

"""Workers, and the calls about a queue's messages, in each form."""

from __future__ import annotations

import inspect
import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

import millpond
from millpond import embedded
from millpond.admin import Admin
from millpond.embedded.single_messages import Filter, SingleMessages
from millpond.errors import ClientClosed, InvalidGroupName
from tests.contract.differences import expected
from tests.contract.forms import outcome, take
from tests.support.waiting import block_until


def fill(queue, *keys):
    queue.send_many([(key, b"for " + key) for key in keys])


def counts(queue, *group):
    """The states that have messages."""
    found = queue.describe(*group)
    return {
        name: n for name in ("ready", "leased", "waiting", "dead", "expired") if (n := getattr(found, name))
    }


def keys_in(queue, state, *group, **options):
    return sorted(each.record.key for each in queue.peek(*group, state=state, **options))


def reject(queue, count, *group):
    """Make dead letters whose reasons name their keys, and leave no worker. Returns the ids by key."""
    worker, ids = queue.worker(*group), {}
    for _ in range(count):
        message = take(worker)
        message.reject(f"bad {message.key.decode()}")
        ids[message.key] = message.id
    worker.close()
    block_until(lambda: set(keys_in(queue, "dead", *group)) >= ids.keys())
    return ids


def cancel(queue, key, wait=60):
    result = queue.cancel_message(key=key, wait=wait)
    return result and (result.state, result.may_have_run)


# --- workers ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True])
def test_workers_share_all_messages_and_what_failed_comes_again(make, is_async):
    queue, done, attempts = make(3), Counter(), Counter()

    def handle(message):
        attempts[message.id] += 1
        assert message.attempt == attempts[message.id]
        if message.key.endswith(b"7") and message.attempt < 3:
            raise ValueError("not yet")
        done[message.key] += 1

    async def handle_async(message):
        handle(message)

    fill(queue, *(b"%d" % number for number in range(200)))
    workers = [queue.worker(concurrency=2, retries=[0.01, 0.01]) for _ in range(2)]
    with ThreadPoolExecutor(2) as threads:
        runs = [threads.submit(worker.run, handle_async if is_async else handle) for worker in workers]
        try:
            block_until(lambda: len(done) == 200)
            fill(queue, b"later")
            block_until(lambda: done[b"later"])
        finally:
            for worker in workers:
                worker.close()
    assert [run.result() for run in runs] == [None, None]
    assert (set(done.values()), attempts.total(), counts(queue)) == ({1}, 201 + 2 * 20, {})


def test_a_release_is_no_attempt_a_nack_is_one_and_the_first_outcome_holds(queue):
    fill(queue, b"job")
    worker = queue.worker()
    first = take(worker)
    assert (first.id, first.attempt, first.may_have_run) == (f"{queue.topic}-0-0", 1, False)
    first.release().result()
    second = take(worker)
    second.nack(delay=0).result()
    third = take(worker)
    assert (second.attempt, third.attempt, third.may_have_run, third.id) == (1, 2, True, first.id)
    third.ack()
    third.reject("too late").result()
    assert (counts(queue), worker.poll(timeout=0)) == ({}, [])


def test_after_the_last_retry_a_message_is_one_dead_letter_that_says_why(queue):
    queue.send(b"v", b"k", headers={"kind": b"mail"})
    for message in queue.worker(retries=[0.0]):
        with pytest.raises(ZeroDivisionError), message:
            1 / 0  # noqa: B018 - it fails
        if message.attempt == 2:
            break
    (letter,) = block_until(lambda: queue.peek(state="dead"))
    assert (letter.id, letter.attempts, letter.record.key, letter.record.value) == (message.id, 2, b"k", b"v")
    assert {name: value.decode() for name, value in letter.record.headers.items()} == {
        "kind": "mail",
        "millpond-dead-group": queue.group,
        "millpond-dead-topic": queue.topic,
        "millpond-dead-partition": "0",
        "millpond-dead-offset": "0",
        "millpond-dead-attempts": "2",
        "millpond-dead-reason": "ZeroDivisionError: division by zero",
    }
    assert counts(queue) == {"dead": 1}


def test_what_a_closed_worker_had_not_begun_goes_to_another_without_a_failure(queue):
    fill(queue, *[b"k"] * 10)
    worker = queue.worker(concurrency=10)
    take(worker).ack()
    assert not worker.finished
    worker.close()
    assert worker.finished
    with pytest.raises(ClientClosed):
        worker.poll()
    other = queue.worker(concurrency=10)
    found = [take(other) for _ in range(9)]
    for message in found:
        message.ack()
    assert sorted((each.offset, each.attempt) for each in found) == [(offset, 1) for offset in range(1, 10)]


def test_a_value_that_cannot_be_read_comes_with_its_error(queue):
    queue.send_many([(None, b"0"), (None, b"1")])
    worker = queue.worker(value_deserializer=lambda data: 1 // int(data), on_bad_record="deliver")
    unread, read = sorted([take(worker), take(worker)], key=lambda each: each.offset)
    unread.ack()
    read.ack()
    assert "ZeroDivisionError" in str(unread.error)
    assert (unread.value, read.value, read.error) == (b"0", 1, None)


def test_a_worker_takes_only_its_priorities(queue):
    for priority in ("normal", "high"):
        queue.send(priority.encode(), priority=priority)
    message = take(queue.worker(priorities="high"))
    message.ack().result()
    assert (message.value, message.topic, counts(queue)) == (b"high", f"{queue.topic}.high", {"ready": 1})


def test_an_expired_message_is_counted_and_never_handled(queue):
    queue.send(b"stale", ttl=0.001)
    queue.send(b"fresh", ttl=3600)
    expires_ms = int(queue.records()[0].headers["millpond-expires"])
    block_until(lambda: datetime.now(UTC).timestamp() * 1000 > expires_ms + 100)
    (message := take(queue.worker())).ack().result()
    assert message.value == b"fresh"
    block_until(lambda: counts(queue) == {"expired": 1})


def test_options_that_no_worker_can_have_are_refused(queue):
    bad = [
        *({"concurrency": number} for number in (0, 10_001)),
        *({"retries": waits} for waits in ([-1.0], -1, [math.nan])),
        *({"rate": rate} for rate in (0, -1.0, math.nan)),
        *({"priorities": names} for names in ("urgent", {"high": 0}, [])),
        {"time_limit": 0},
        {"fair": "tenant"},
    ]
    assert [options for options in bad if outcome(queue.worker, **options) != "InvalidConfig"] == []
    for group in ("", "a/b"):
        with pytest.raises(InvalidGroupName):
            queue.worker(group)


def test_the_forms_differ_in_the_options_of_a_worker(make, queue, form):
    for name, value in {"order": "key", "start": "end", "stop": "end", "dead_letters": True}.items():
        seen = outcome(queue.worker, f"{queue.group}-{name}", **{name: value})
        assert seen == expected("a worker with order, start, stop or dead_letters", form)
    assert outcome(queue.worker, concurrency=1001) == expected("a concurrency over 1,000", form)
    seen = outcome(lambda: take(make(cleanup_policy="compact").worker()))
    assert seen == expected("a worker on a compacted log", form)
    maker = embedded.Queue.worker if form == "embedded" else millpond.Worker
    default = inspect.signature(maker).parameters["time_limit"].default
    assert str(default) == expected("the default of time_limit", form)


# --- single messages ----------------------------------------------------------------------------------


def test_a_message_is_found_in_each_of_its_states(make):
    queue = make(3)

    def state():
        found = queue.find_message(key=b"job")
        return found and (found.state, found.attempts, found.reason)

    assert state() is None
    queue.send(b"v", b"job", priority="low")
    assert state() == ("ready", 0, "")
    worker = queue.worker()
    message = take(worker)
    assert (state(), counts(queue), keys_in(queue, "leased")) == (("leased", 0, ""), {"leased": 1}, [b"job"])
    message.reject("no address").result()
    assert state() == ("dead", 1, "no address")
    assert [queue.redrive(keys=[b"job"], dry_run=is_dry) for is_dry in (True, False, False)] == [1, 1, 0]
    again = take(worker)
    assert (again.id, again.value, again.is_redriven, message.is_redriven) == (message.id, b"v", True, False)
    again.nack(delay=3600, reason="refused").result()
    assert (state(), counts(queue)) == (("waiting", 1, "refused"), {"waiting": 1})
    assert (queue.purge(), state()[0], counts(queue)) == (1, "settled", {})


def test_a_message_that_waits_is_cancelled_and_one_that_has_ended_is_not(queue):
    fill(queue, b"first", b"done", b"dead", b"failed")
    assert cancel(queue, b"first") == ("cancelled", False)
    worker = queue.worker()
    held = {each.key: each for each in (take(worker) for _ in range(3))}
    assert (held.keys(), held[b"done"].is_cancelled) == ({b"done", b"dead", b"failed"}, False)
    held[b"done"].ack().result()
    held[b"dead"].reject("no").result()
    held[b"failed"].nack(delay=3600).result()
    worker.close()
    assert cancel(queue, b"done") == ("settled", True)
    assert cancel(queue, b"dead") == ("dead", True)
    assert cancel(queue, b"failed") == ("cancelled", True)
    assert cancel(queue, b"other") is None
    assert queue.redrive(keys=[b"dead"]) == 1
    assert cancel(queue, b"dead") == ("cancelled", True)
    assert queue.find_message(key=b"dead").state == "settled"


def test_a_message_that_is_cancelled_in_work_learns_it_and_makes_no_dead_letter(queue):
    fill(queue, b"job")
    message = take(queue.worker())
    assert cancel(queue, b"job", wait=0) == ("running", True)
    block_until(lambda: message.is_cancelled)
    message.reject("stopped").result()
    assert counts(queue) == {}


def test_each_group_has_its_own_outcomes_and_dead_letters(queue):
    other = f"{queue.group}-other"
    fill(queue, b"a")
    reject(queue, 1)
    fill(queue, b"b")
    reject(queue, 2, other)
    take(queue.worker()).ack().result()
    assert [queue.find_message(each, key=b"b").state for each in (queue.group, other)] == ["settled", "dead"]
    assert queue.purge(other, state="dead") == 2
    assert (counts(queue, other), counts(queue), keys_in(queue, "dead")) == ({}, {"dead": 1}, [b"a"])


# --- many messages ------------------------------------------------------------------------------------


def test_a_listing_is_read_in_pages_and_takes_nothing(queue):
    fill(queue, b"dead")
    reject(queue, 1)
    fill(queue, b"a", b"b", b"c")
    assert keys_in(queue, "ready", limit=2) == [b"a", b"b"]
    assert keys_in(queue, "ready", after={(queue.topic, 0): 3}) == [b"c"]
    assert counts(queue) == {"ready": 3, "dead": 1}


@pytest.mark.parametrize("verb", ["purge", "redrive"])
def test_dead_letters_are_chosen_by_id_reason_time_and_number(queue, verb):
    def change(**options):
        return queue.purge(state="dead", **options) if verb == "purge" else queue.redrive(**options)

    fill(queue, b"a")
    reject(queue, 1)
    fill(queue, b"b", b"c", b"d", b"e")
    ids, now = reject(queue, 4), datetime.now(UTC)
    assert keys_in(queue, "dead", reason="bad c") == [b"c"]
    assert keys_in(queue, "dead", since=now + timedelta(hours=1)) == []
    assert (change(dry_run=True), change(since=now + timedelta(hours=1))) == (5, 0)
    assert (change(id=ids[b"b"]), change(reason="bad d"), change(limit=1)) == (1, 1, 1)
    assert (keys_in(queue, "dead"), counts(queue)["dead"]) == ([b"c", b"e"], 2)
    assert (change(since=now - timedelta(hours=1)), change(), queue.redrive(keys=[b"a"])) == (2, 0, 0)
    assert counts(queue) == ({} if verb == "purge" else {"ready": 5})


def test_all_messages_of_given_keys_are_selected(queue):
    fill(queue, b"a", b"b", b"a")
    reject(queue, 3)
    fill(queue, b"b", b"a", b"ab", b"a", b"c")
    assert keys_in(queue, "ready", keys=[b"a", b"c"]) == [b"a", b"a", b"c"]
    selected = queue.describe(keys=[b"a"])
    assert (selected.ready, selected.dead) == (2, 2)
    assert (queue.purge(keys=[]), queue.redrive(keys=[])) == (0, 0)
    assert (queue.purge(keys=[b"a"]), queue.redrive(keys=[b"a"])) == (2, 2)
    assert counts(queue) == {"ready": 5, "dead": 1}


def test_a_purge_of_dead_letters_spares_one_that_is_redriven_meanwhile(queue, monkeypatch):
    find, select, redriven = Admin._selections, SingleMessages._select, []

    async def find_and_redrive(admin, *given, **named):
        monkeypatch.setattr(Admin, "_selections", find)
        found = await find(admin, *given, **named)
        redriven.append(await admin.redrive(queue.topic, queue.group, keys=[b"b"]))
        return found

    def select_and_redrive(messages, *given):
        monkeypatch.setattr(SingleMessages, "_select", select)
        found = select(messages, *given)
        redriven.append(messages.redrive_all(queue.group, Filter(keys=frozenset([b"b"])), dry_run=False))
        return found

    fill(queue, b"a", b"b", b"c")
    reject(queue, 3)
    monkeypatch.setattr(Admin, "_selections", find_and_redrive)
    monkeypatch.setattr(SingleMessages, "_select", select_and_redrive)
    assert (queue.purge(state="dead"), redriven) == (2, [1])
    assert take(queue.worker()).key == b"b"


def test_a_redriven_message_that_fails_again_is_still_one_dead_letter(queue):
    fill(queue, b"job")
    ids = reject(queue, 1)
    assert queue.redrive() == 1
    assert reject(queue, 1) == ids
    assert (keys_in(queue, "dead"), counts(queue)) == ([b"job"], {"dead": 1})


def test_a_purge_takes_one_state_or_all_but_the_dead_letters(queue):
    fill(queue, b"dead", b"waiting", b"leased", b"a", b"b")
    reject(queue, 1)
    worker = queue.worker()
    take(worker).nack(delay=3600).result()
    held = take(worker)
    assert (queue.purge(dry_run=True), queue.purge(state="waiting"), queue.purge()) == (4, 1, 3)
    held.reject("too late").result()
    assert counts(queue) == {"dead": 1}
    worker.close()
    fill(queue, b"next")
    (message := take(queue.worker())).ack()
    assert message.key == b"next"


def test_wrong_questions_are_refused(queue, form):
    assert [outcome(queue.purge), outcome(queue.redrive)] == ["UnknownGroup"] * 2
    for call in (queue.describe, queue.peek):
        assert outcome(call) == expected("counting or listing for a group that has had no worker", form)
    fill(queue, b"job")
    reject(queue, 1)
    for call, options in (
        (queue.peek, {"state": "settled"}),
        (queue.peek, {"limit": 0}),
        (queue.purge, {"state": "gone"}),
        (queue.purge, {"id": "17"}),
        (queue.redrive, {"limit": 0}),
    ):
        assert outcome(call, **options) == "InvalidConfig", options
    for call in (queue.find_message, queue.cancel_message):
        assert outcome(call, key="text") == "TypeError"

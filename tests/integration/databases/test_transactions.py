"""Jobs follow Django's transactions: `after_commit=` and `outbox=`, with the jobs in memory."""

from contextlib import suppress
from unittest.mock import call

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, connections, transaction

from millpond.errors import InvalidConfig
from millpond.tasks import InvalidArguments, Prepared, Task, UnknownJob
from tests.integration.databases import project  # noqa: F401 - it sets Django up
from tests.integration.databases.shop.models import notes
from tests.integration.databases.shop.tasks import app, count_notes, note, note_once

pytestmark = pytest.mark.usefixtures("database", "millpond_tasks")


@pytest.fixture(
    params=[{}, {"after_commit": True}, {"outbox": connection}], ids=["default", "after_commit", "outbox"]
)
def following(request):
    return request.param


def test_a_job_has_its_id_at_once_and_is_sent_only_after_the_commit(following):
    with transaction.atomic():
        job = note.using(**following).using(priority="high").enqueue("ann")
        with pytest.raises(UnknownJob):
            app.job(job.id).info()
    assert job.result() == "ann"
    assert app.job(job.id).info().priority == "high"


def test_a_rollback_sends_nothing(following, millpond_tasks):
    with suppress(KeyError), transaction.atomic():
        job = note.using(**following).enqueue("ann")
        raise KeyError
    assert millpond_tasks.enqueued(note) == []
    with pytest.raises(UnknownJob):
        job.result(timeout=10)


def test_a_savepoint_that_is_rolled_back_takes_only_its_own_jobs(following, millpond_tasks):
    later = note.using(**following)
    with transaction.atomic():
        later.enqueue("before")
        with suppress(KeyError), transaction.atomic():
            with transaction.atomic():
                later.enqueue("released, and then rolled back")
            raise KeyError
        with transaction.atomic():
            later.enqueue("released")
    later.enqueue("outside")
    assert millpond_tasks.enqueued(note) == [call("before"), call("released"), call("outside")]


@pytest.mark.parametrize("option", ["after_commit", "outbox"])
def test_a_job_follows_the_database_that_was_named(option, millpond_tasks):
    with suppress(KeyError), transaction.atomic("other"):
        note.using(**{option: connections["other"]}).enqueue("rolled back")
        note.using(**{option: connection}).enqueue("not in that transaction")
        raise KeyError
    with suppress(KeyError), transaction.atomic():
        note.using(**{option: "other"}).enqueue("nor this")
        raise KeyError
    millpond_tasks.drain()
    assert notes() == ["nor this", "not in that transaction"]


def test_a_coroutine_joins_the_transaction_of_its_thread(following, millpond_tasks):
    for text in ("committed", "rolled back"):
        with transaction.atomic():
            async_to_sync(note.using(**following).aenqueue)(text)
            async_to_sync(note.using(**following).aenqueue_many)([(text,)])
            transaction.set_rollback(text == "rolled back")
    assert millpond_tasks.enqueued(note) == [call("committed")] * 2


@pytest.mark.parametrize("size", [0, 3])
def test_a_batch_and_its_continuation_follow_the_transaction(following, size, millpond_tasks):
    for is_rolled_back in (True, False):
        with transaction.atomic():
            batch = note.using(**following).enqueue_many([("a",)] * size, then=count_notes.later())
            transaction.set_rollback(is_rolled_back)
    assert batch.then.result() == size
    assert batch.results() == ["a"] * size
    assert len(app.jobs()) == size + 1
    assert note.using(**following).enqueue_many([]).results() == []


def test_a_unique_job_is_found_at_the_commit():
    first = note_once.enqueue("ann")
    with transaction.atomic():
        second = note_once.using(after_commit=True).enqueue("ann")
    assert (second.id, second.is_new) == (first.id, False)


def test_wrong_arguments_fail_inside_the_transaction(following):
    with transaction.atomic(), pytest.raises(InvalidArguments, match="text"):
        note.using(**following).enqueue(7)


def test_a_test_can_run_jobs_of_the_outbox_inside_its_own_transaction(millpond_tasks):
    with transaction.atomic():
        note.using(outbox=connection, delay=60).enqueue("ann")
        assert millpond_tasks.drain().done == []
        millpond_tasks.advance(60)
        millpond_tasks.drain()
        assert notes() == ["ann"]
        transaction.set_rollback(True)
    assert notes() == []


@pytest.mark.parametrize("options", [{}, {"debounce": 5}, {"debounce": 5, "id": "one"}, {"delay": 5}])
def test_a_stored_job_that_is_sent_again_after_its_end_does_not_run_again(options, millpond_tasks):
    stored = bytes(note.using(**options).prepare("ann"))
    for _ in range(2):
        app.send(Prepared.from_bytes(stored)).result()
    assert notes() == ["ann"]


def test_a_stored_call_that_comes_late_does_not_replace_a_later_one(millpond_tasks):
    first = note.using(debounce=5, id="one").prepare("first")
    millpond_tasks.advance(1)
    app.send_many([note.using(debounce=5, id="one").prepare("second"), first])
    assert millpond_tasks.enqueued(note) == [call("second")]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"outbox": True}, "must be a connection"),
        ({"outbox": "missing"}, "not a connection or an alias"),
        ({"outbox": "without_outbox"}, "add 'without_outbox' to OUTBOXES"),
        ({"outbox": connections}, "not a connection or an alias"),
        ({"after_commit": 1}, "must be True"),
        ({"after_commit": True, "outbox": connection}, "cannot be combined"),
    ],
)
def test_what_could_not_be_followed_is_refused(options, words):
    with pytest.raises(InvalidConfig, match=words):
        note.using(**options)


@pytest.mark.parametrize("following", [{"after_commit": True}, {"outbox": connection}])
def test_a_continuation_cannot_have_a_transaction_of_its_own(following):
    with pytest.raises(InvalidConfig, match="for the calls that enqueue"):
        count_notes.using(**following).later()


def test_a_commit_sends_a_job_with_an_order_only_if_no_earlier_row_has_its_value(millpond_tasks):
    ordered = Task(app, note.function, {"order": "all"})
    (outbox,) = (it for it in app.outboxes if it.alias == "default")
    with transaction.atomic():
        ordered.enqueue("first")
        ordered.enqueue("second")
    assert outbox.peek(0, 9) == []
    with transaction.atomic():
        ordered.using(outbox=connection).enqueue("for the relay")
        ordered.enqueue("last")
    assert len(outbox.peek(0, 9)) == 2
    assert millpond_tasks.enqueued(note) == [call(it) for it in ("first", "second", "for the relay", "last")]

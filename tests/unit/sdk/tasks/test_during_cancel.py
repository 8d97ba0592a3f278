"""New calls, retries and messages are not lost in a job that is being cancelled (rules J5, J13 and J19)."""

import pytest

from millpond.errors import InvalidRequest
from millpond.tasks import App, JobCancelled, current


@pytest.fixture
def heard():
    return []


@pytest.fixture
def session(millpond_tasks, heard):
    @App("desk").task(unique="{user}", retries=0)
    def session(user: str, asks: bool = False) -> None:
        job = current()
        try:
            job.sleep("warm up", 60)
            heard.append(job.receive_message("word", str, channel="words"))
        except JobCancelled:
            with job.undoing():
                if asks:
                    heard.append(job.receive_message("reason", str, channel="reasons"))
            raise

    return session


def test_a_new_call_takes_over_the_unique_key(millpond_tasks, session, heard):
    old = session.enqueue("ann")
    millpond_tasks.drain()
    old.cancel()
    new = session.enqueue("ann")
    new.send_message("words", "hello")
    millpond_tasks.drain()
    assert session.enqueue("ann").id == new.id != old.id  # the old job's end has not freed the key
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert (old.info().state, new.info().state, heard) == ("cancelled", "done", ["hello"])


def test_the_id_a_retry_and_a_message_are_rejected(millpond_tasks, session):
    job = session.using(id="first").enqueue("ann")
    millpond_tasks.drain()
    job.cancel()
    for call in (
        job.retry,
        lambda: session.using(id="first").enqueue("ann"),
        lambda: job.send_message("words", "hello"),
    ):
        with pytest.raises(InvalidRequest):
            call()
    assert session.using(id="first", keep_existing=True).enqueue("ann").id == "first"
    millpond_tasks.drain()
    assert job.retry() == "queued"


def test_a_clean_up_gets_the_message_that_it_waits_for(millpond_tasks, session, heard):
    job = session.enqueue("ann", asks=True)
    millpond_tasks.drain()
    job.cancel()
    millpond_tasks.drain()
    job.send_message("reasons", "too slow")
    assert not millpond_tasks.drain().failed
    assert (job.info().state, heard) == ("cancelled", ["too slow"])


@pytest.mark.parametrize("force", [False, True])
def test_an_unread_message_is_kept_or_read_by_a_retry(millpond_tasks, session, heard, force):
    job = session.enqueue("ann")
    job.send_message("words", "first")
    millpond_tasks.drain()
    job.cancel(force=force)
    kept, read = (0, "first") if force else (1, "second")
    assert [it.task for it in millpond_tasks.drain().failed] == ["millpond.unread_message"] * kept
    job.retry()
    job.send_message("words", "second")
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert heard == [read]

"""A job that ends with unread messages runs again, or they are kept as failed jobs (rule J19)."""

from contextlib import suppress
from itertools import count

import pytest

from millpond.errors import InvalidConfig
from millpond.tasks import App, SignalTimeout, current


def chat_with(last_words, **options):
    """Return a chat to which somebody sends the next of `last_words` while it ends, and what it has heard."""
    app, heard = App("chats"), []

    def say_last_words():
        if last_words:
            app.job(current().id).send_message(*last_words.pop(0))

    @app.task(**options)
    def chat(user: str) -> int:
        job = current()
        with suppress(SignalTimeout):
            for turn in count():
                text = job.receive_message(f"message {turn}", str, channel="chat", timeout=60)
                job.step(f"answer {turn}", lambda: heard.append((user, text)))  # noqa: B023 - it runs at once
        job.step("save", say_last_words)
        return turn

    job = chat.enqueue("ann")
    job.send_message("chat", "hello")
    return job, heard


def test_a_message_during_the_last_step_gets_a_new_run(millpond_tasks, caplog):
    job, heard = chat_with([("chat", "wait"), ("chat", "bye")], on_unread="run_again")
    assert job.result() == 1
    assert heard == [("ann", "hello"), ("ann", "wait"), ("ann", "bye")]
    assert "unread" not in caplog.text


@pytest.mark.parametrize(("channel", "options"), [("chat", {}), ("chta", {"on_unread": "run_again"})])
def test_an_unread_message_is_kept_and_its_job_is_done(millpond_tasks, channel, options):
    job, heard = chat_with([(channel, "wait")], **options)
    failed = []
    for _ in range(3):  # each run waits a minute
        failed += millpond_tasks.drain().failed
        millpond_tasks.advance(60)
    (kept,) = failed
    assert (heard, job.info().state) == ([("ann", "hello")], "done")
    assert (kept.task, kept.state) == ("millpond.unread_message", "failed")
    assert [kept.arguments[name] for name in ("job", "channel", "value")] == [job.id, channel, "wait"]


def test_a_task_can_choose_to_drop_it(millpond_tasks, caplog):
    job, _ = chat_with([("chat", "wait")], on_unread="warn")
    job.result()
    assert millpond_tasks.drain().failed == []
    assert job.id in caplog.text


def test_another_value_of_the_option_is_refused():
    with pytest.raises(InvalidConfig, match="on_unread"):
        chat_with([], on_unread=True)

"""`millpond tasks` runs an app, and acts on its jobs without its code."""

from __future__ import annotations

import json
import signal
import threading
from contextlib import closing

import pytest

from millpond.cli.commands import tasks as command
from millpond.tasks import STATES, App, JobCancelled, current
from tests.integration.tasks.conftest import working
from tests.support.cli import Cli
from tests.support.waiting import block_until

SHOP = """
from pathlib import Path
from millpond.tasks import App

app = App({name!r}{options}, timeout=60)

@app.task(name="shop.add", retries=0)
def add(a: int, b: int) -> int:
    if Path("broken").exists():
        raise ValueError("out of \\x1b[31m order")
    return a + b + {extra}

@app.task(name="shop.paint", queue="images")
def paint() -> None: ...
"""


def write_shop(directory, name, *, extra=0, options=""):
    (directory / "shop.py").write_text(SHOP.format(name=name, extra=extra, options=options))


@pytest.fixture
def shop(cli: Cli, name, tmp_path):
    """The tasks of an app whose worker's module is in `tmp_path`."""
    write_shop(tmp_path, name)
    with closing(App(name, bootstrap=cli.bootstrap, timeout=60)) as app:

        @app.task(name="shop.add")
        def add(a: int, b: int) -> int: ...

        @app.task(name="shop.paint", queue="images")
        def paint() -> None: ...

        yield add, paint


def finish(cli, directory, *words):
    with cli.start("tasks", *words, directory=directory) as process:
        out, error = process.communicate(timeout=90)
    assert process.returncode == 0, error
    return out.decode()


def test_schedules_are_listed_paused_and_removed(cli: Cli, shop, name):
    add, _ = shop
    add.app.schedules.set("sum-7", add.prepare(7, 1), cron="@yearly")
    assert cli.text("tasks", "schedule", "pause", name, "sum-7") == "sum-7 is paused\n"
    assert cli.text("tasks", "schedules", name).split()[5:] == "sum-7 shop.add 0 0 1 1 * UTC paused".split()
    cli.text("tasks", "schedule", "resume", name, "sum-7")
    (listed,) = cli.json("tasks", "schedules", name)
    assert (listed["arguments"], listed["is_paused"]) == ({"a": 7, "b": 1}, False)
    cli.text("tasks", "schedule", "remove", name, "sum-7")
    assert add.app.schedules.list() == []


def test_jobs_are_run_listed_shown_retried_and_cancelled(cli: Cli, shop, name, tmp_path):
    add, paint = shop
    (tmp_path / "broken").touch()
    failing, waiting = add.enqueue(1, 2), paint.enqueue()
    finish(cli, tmp_path, "run", "shop:app", "--queues", "default", "--burst")
    listed = cli.json("tasks", "list", name)
    assert [(job["id"], job["state"]) for job in listed] == [(waiting.id, "queued"), (failing.id, "failed")]
    assert cli.json("tasks", "list", name, "--before", waiting.id) == listed[1:]
    table = cli.text("tasks", "ls", name, "--state", "failed", "--task", "add")
    assert (failing.id in table, waiting.id in table, "ValueError: out of" in table) == (True, False, True)
    shown = cli.text("tasks", "show", name, failing.id)
    assert 'arguments  {"a": 1, "b": 2}' in shown
    assert "ValueError: out of \\x1b[31m order" in shown
    assert 'shop.py", line' in shown
    failure = shown.partition("\nfailure ")[2].split()[0]
    assert cli.text("tasks", "retry", name, "--failure", failure, "--dry-run") == "would retry 1 job\n"
    assert b"is empty" in cli.run("tasks", "cancel", name, "--text", "", status=2).stderr
    assert "No worker is running for its queue 'images'." in cli.text("tasks", "show", name, waiting.id)

    assert cli.text("tasks", "cancel", name, waiting.id) == f"{waiting.id} is cancelled\n"
    assert cli.json("tasks", "retry", name, failing.id) == [{"id": failing.id, "state": "queued"}]
    (tmp_path / "broken").unlink()
    with cli.start("tasks", "run", "shop:app", directory=tmp_path) as worker:
        try:
            (done,) = cli.json("tasks", "show", name, failing.id, "--wait", "50")
        finally:
            worker.send_signal(signal.SIGTERM)
            worker.communicate(timeout=90)
    assert (done["state"], done["result"], worker.returncode) == ("done", 3, 0)
    assert b"too late" in cli.run("tasks", "cancel", name, failing.id, status=1).stderr
    assert "there is no job 'other'" in cli.refusal("tasks", "show", name, "other")


def test_a_full_queue_shows_in_its_description_and_in_the_status(cli: Cli, shop, name):
    add, _ = shop
    add.enqueue(1, 2)
    topic = f"tasks.{name}.queue-default"
    cli.text("queue", "alter", topic, "--depth", "1")
    assert "is full, and refuses new messages" in cli.text("queue", "describe", topic)
    (status,) = cli.json("cluster", "status")
    assert [each["problem"] for each in status["refusals"] if topic in each["first"]] == ["queue_full"]
    assert cli.text("tasks", "cancel", name, "--task", "add") == "cancelled 1 job\n"


def test_reload_runs_the_changed_code_and_outlasts_a_syntax_error(cli: Cli, shop, name, tmp_path):
    add, _ = shop
    with cli.start("tasks", "run", "shop:app", "--reload", directory=tmp_path) as worker:
        try:
            assert add.enqueue(1, 2).result(timeout=90) == 3
            (tmp_path / "shop.py").write_text("def")
            assert any(b"waiting for a file to change" in line for line in worker.stderr)
            write_shop(tmp_path, name, extra=100)
            assert add.enqueue(1, 2).result(timeout=90) == 103
        finally:
            worker.send_signal(signal.SIGTERM)
            worker.communicate(timeout=90)  # the pipes end only when the child has ended too
    assert worker.returncode == 143


def test_an_app_with_a_directory_is_named_by_its_module(cli: Cli, name, tmp_path):
    write_shop(tmp_path, name, options=", directory='jobs'")
    with (tmp_path / "shop.py").open("a") as file:
        file.write("add.using(id='first').enqueue(1, 2)\n")
    finish(cli, tmp_path, "run", "shop:app", "--burst")
    assert "result     3" in finish(cli, tmp_path, "show", "shop:app", "first")


def test_the_failed_jobs_of_a_directory_are_purged(cli: Cli, name, tmp_path):
    write_shop(tmp_path, name, options=", directory='jobs'")
    with (tmp_path / "shop.py").open("a") as file:
        file.write("add.using(id='first').enqueue(1, 2)\n")
    (tmp_path / "broken").touch()
    finish(cli, tmp_path, "run", "shop:app", "--burst")
    assert finish(cli, tmp_path, "purge-failed", "shop:app") == "purged 1 job\n"


def test_a_module_that_needs_django_points_to_its_command(cli: Cli, tmp_path):
    (tmp_path / "shop.py").write_text("from django.contrib.auth.models import User")
    with cli.start("tasks", "run", "shop:app", directory=tmp_path) as process:
        _, error = process.communicate(timeout=90)
    assert process.returncode == 2
    assert b"manage.py millpond_work" in error.splitlines()[-1]


def test_wrong_names_are_refused(cli: Cli):
    assert command.STATES == STATES
    assert "there is no app 'nothing'" in cli.refusal("tasks", "list", "nothing")
    assert "not a millpond.tasks.App" in cli.refusal("tasks", "run", "json:loads", status=2)
    assert "no_such_module:app cannot be imported" in cli.refusal("tasks", "run", "no_such_module", status=2)


def test_steps_are_shown_signalled_and_retried(cli: Cli, shop, name):
    job = shop[0].enqueue(1, 2)
    signal_it = "tasks", "signal", name, job.id, "--name", "approved", "--value"
    assert b"not JSON" in cli.run(*signal_it, "sales", status=2).stderr
    cli.text(*signal_it, "1")
    assert cli.text(*signal_it, '"sales"') == f"{job.id} has the signal approved\n"
    assert cli.text("tasks", "show", name, job.id).split()[-4:] == [
        "approved",
        "signal",
        "received",
        '"sales"',
    ]
    job.cancel()
    assert cli.text("tasks", "retry", name, job.id, "--from-step", "approved") == f"{job.id} is queued\n"
    assert job.info().steps == ()


@pytest.fixture
def chat(cli: Cli, name):
    """A task with a worker. It has a step that fails once, and waits for a signal when it is cancelled."""
    with closing(App(name, bootstrap=cli.bootstrap, timeout=60)) as app:
        divisors = iter((0, 1, 1))

        @app.task(name="shop.chat")
        def chat(characters: int = 0) -> str:
            job = current()
            job.using(retries=[0.001]).step("flaky", lambda: 1 / next(divisors))
            for part in range(3):
                job.step(f"part {part}", lambda: "x" * characters)
            try:
                return job.receive_message("answer", str, channel="chat")
            except JobCancelled:
                with job.undoing():
                    job.wait("undone")
                raise

        with working(app):
            yield chat


def test_a_message_is_sent_once_and_a_job_shows_its_channels_and_failed_tries(cli: Cli, chat, name):
    job = chat.enqueue(400_000)
    block_until(lambda: job.info().step == "answer")
    send = "tasks", "message", name, job.id, "--channel"
    assert b"not JSON" in cli.run(*send, "chat", "--value", "yes", status=2).stderr
    unread = *send, "other", "--idempotency-key", "k"
    assert cli.text(*unread) == f"{job.id} has the message on the channel other\n"
    assert cli.json(*unread) == [{"id": job.id, "channel": "other", "is_new": False}]
    assert "another value" in cli.refusal(*unread, "--value", "1")

    shown = cli.text("tasks", "show", name, job.id)
    assert "waiting    in step 'answer'" in shown
    assert "unread     1 message on 'other'\n" in shown
    assert "message on 'chat'" in shown
    assert "(400,002 bytes left out; see --all-results)" in shown
    assert "ZeroDivisionError" in shown.partition("failed tries of step 'flaky':")[2]
    cli.text(*send, "chat", "--value", '"yes"')
    (done,) = cli.json("tasks", "show", name, job.id, "--wait", "50", "--all-results")
    assert (done["result"], len(done["steps"][1]["result"])) == ("yes", 400_000)


def test_a_waiting_job_is_listed_apart_and_undoes_its_steps_unless_forced(cli: Cli, chat, name):
    waiting, delayed = chat.enqueue(), chat.using(delay=3600).enqueue()
    block_until(lambda: waiting.info().step == "answer")
    for flag, wanted in (("--waiting", waiting), ("--no-waiting", delayed)):
        assert [job["id"] for job in cli.json("tasks", "list", name, flag)] == [wanted.id]
    lines = cli.text("tasks", "list", name).splitlines()
    assert ["in step 'answer'" in line for line in lines] == [False, False, True]

    assert b"for one job" in cli.run("tasks", "cancel", name, "--waiting", "--force", status=2).stderr
    assert cli.text("tasks", "cancel", name, "--waiting") == "cancelled 1 job\n"
    block_until(lambda: waiting.info().step == "undone")
    assert b"still undoing its steps" in cli.run("tasks", "cancel", name, waiting.id).stderr
    assert cli.text("tasks", "cancel", name, waiting.id, "--force") == f"{waiting.id} is cancelled\n"
    assert delayed.info().state == "scheduled"


def test_a_job_is_enqueued_found_in_its_app_and_shown_with_the_step_in_which_it_hangs(cli: Cli, shop, name):
    answered = threading.Event()
    with closing(App(f"{name}-b", bootstrap=cli.bootstrap, timeout=60)) as app:

        @app.task(name="bank.ask")
        def ask(cents: int) -> None:
            current().step("ask the bank", answered.wait, 60)

        @app.task(name="bank.pay")
        def pay(cents: int) -> None:
            current().call("asking", ask.later(cents))

        with working(app):
            job = cli.text("tasks", "enqueue", app.name, "pay", "--args", '{"cents": 5}').strip()
            shop[0].using(id=f"twice-{name}").enqueue(1, 2)
            cli.text(
                "tasks",
                "enqueue",
                app.name,
                "ask",
                "--args",
                '{"cents": 1}',
                "--id",
                f"twice-{name}",
                "--delay",
                "1h",
            )
            try:
                block_until(lambda: any(child.step for child in app.job(job).info().children))
                (child,) = app.job(job).info().children
                shown = cli.run("tasks", "show", job)
                assert f"in the app {app.name}" in shown.stderr.decode()
                (row,) = (line for line in shown.stdout.decode().splitlines() if line.startswith(child.id))
                assert row.split()[1:3] == ["bank.ask", "running"]
                assert row.endswith("is in its step 'ask the bank'.")
                assert "step       ask the bank\n" in cli.text("tasks", "show", app.name, child.id)
                assert "ask the bank" in cli.text("tasks", "list", app.name, "--state", "running")
            finally:
                answered.set()
            app.job(job).result(60)
        assert f"{name}, {app.name} each have a job" in cli.refusal("tasks", "cancel", f"twice-{name}")
        assert "in any app" in cli.refusal("tasks", "show", "nowhere")
        assert "did you mean 'pay'" in cli.refusal("tasks", "enqueue", app.name, "payy")
        assert "cents" in cli.refusal("tasks", "enqueue", app.name, "pay")
        assert "no worker has declared" in cli.refusal("tasks", "enqueue", name, "add")


def test_the_status_has_counts_workers_and_the_last_outcome_of_a_periodic_task(cli: Cli, name):
    with closing(App(name, bootstrap=cli.bootstrap, timeout=60)) as app:

        @app.task(name="shop.report", cron="@yearly", retries=[3600])
        def report() -> None:
            raise OSError("no mail server")

        @app.task(name="shop.slow", rate=5)
        def slow() -> None: ...

        with working(app, concurrency=3):
            (before,) = cli.json("tasks", "status", name)
            job = cli.text("tasks", "enqueue", name, "report").strip()
            block_until(lambda: app.job(job).info().state == "retrying")
            (status,) = cli.json("tasks", "status", name)
            report.using(queue="typo").enqueue()
            block_until(lambda: "start one with --queues typo" in cli.text("tasks", "status", name))
        assert before["periodic"][0]["last"] is None
        (queue,), (worker,), (periodic,) = status["queues"], status["workers"], status["periodic"]
        assert (queue["name"], queue["workers"], queue["counts"]["retrying"]) == ("default", 1, 1)
        assert (worker["queues"], worker["concurrency"]) == (["default"], 3)
        assert (periodic["last"]["id"], periodic["last"]["state"]) == (job, "retrying")
        text = cli.text("tasks", "status", name)
        assert "no worker is running" in text
        assert "OSError: no mail server" in text


def test_an_id_is_not_reused_for_other_work_unless_the_existing_job_is_kept(cli: Cli, chat, name):
    job = chat.using(id="one", delay=3600).enqueue(1)
    enqueue = "tasks", "enqueue", name, "shop.chat", "--id", "one", "--args"
    assert cli.json(*enqueue, '{"characters": 1}') == [{"id": "one", "is_new": False}]
    assert "--keep-existing" in cli.refusal(*enqueue, '{"characters": 2}')
    cli.json(*enqueue, '{"characters": 2}', "--keep-existing")
    assert job.info().arguments == {"characters": 1}


def test_an_unread_message_is_resent_to_another_job(cli: Cli, chat, name):
    first, second = chat.enqueue(), chat.enqueue()
    first.send_message("other", "unread")
    first.send_message("chat", "read")
    assert first.result(50) == "read"
    block_until(lambda: chat.app.jobs(state="failed"))
    (kept,) = cli.json("tasks", "list", name, "--state", "failed")
    resend = "tasks", "message", name, second.id
    cli.run(*resend, status=2)
    cli.refusal(*resend, "--from", first.id)
    sent = cli.json(*resend, "--from", kept["id"], "--channel", "chat")
    assert sent == [{"id": second.id, "channel": "chat", "is_new": True}]
    assert second.result(50) == "unread"
    assert cli.json("tasks", "list", name, "--state", "failed") == []


def test_an_app_is_deleted_only_by_its_own_command(cli: Cli, shop, name):
    shop[0].enqueue(1, 2)
    assert "tasks delete" in cli.refusal("queue", "delete", f"tasks.{name}.queue-default")
    assert "tasks delete" in cli.refusal("topic", "delete", f"tasks.{name}.state")
    assert "--force" in cli.refusal("tasks", "delete", name)
    assert f"tasks.{name}.state" in cli.json("tasks", "delete", name, "--force")[0]["deleted"]
    assert f"tasks.{name}." not in cli.text("topic", "list")
    cli.refusal("tasks", "delete", name)


def test_a_list_selects_by_field_and_shows_who_waits_for_an_order(cli: Cli, name) -> None:
    with closing(App(name, bootstrap=cli.bootstrap, timeout=60)) as app:

        @app.task(order="{shop}")
        def sync(shop: str) -> None: ...

        jobs = [sync.enqueue(shop) for shop in ("acme", "acme", "beta", "beta")]
        words = ("tasks", "list", name, "--field", "shop=acme", "--waiting")
        block_until(lambda: [it["id"] for it in cli.json(*words)] == [jobs[1].id])
        assert "order" in cli.text(*words).splitlines()[1]


def test_an_order_value_is_paused_shown_and_resumed(cli: Cli, shop, name):
    shop[0].enqueue(1, 2)
    cli.text("tasks", "pause", name, "--order", "acme")
    assert "acme" in cli.text("tasks", "status", name)
    (status,) = cli.json("tasks", "status", name)
    assert status["paused_orders"] == [
        {"order": "acme", "failed_job": None, "failure_id": None, "is_requested": True}
    ]
    for was_paused in (True, False):
        resumed = cli.json("tasks", "resume", name, "--order", "acme")
        assert resumed == [{"order": "acme", "was_paused": was_paused, "is_paused": False}]


def test_a_failed_job_is_skipped_once_and_done_jobs_are_replayed_once(cli: Cli, name):
    with closing(App(name, bootstrap=cli.bootstrap, timeout=60)) as app:

        @app.task(name="book", order="all", on_failed="pause", retries=0)
        def book(divisor: int) -> float:
            return 1 / divisor

        first, second = book.enqueue(0), book.enqueue(1)
        with working(app):
            failure_id = block_until(lambda: first.info().failure_id)
            assert failure_id in cli.refusal("tasks", "resume", name, "--order", "all")
            assert first.id in cli.refusal("tasks", "retry", name, second.id)
            assert cli.json("tasks", "skip", name, failure_id) == [{"id": first.id, "state": "skipped"}]
            cli.refusal("tasks", "skip", name, failure_id)
            second.result(60)
        replay = ("tasks", "retry", name, "--state", "done", "-o", "json")
        runs = [cli.run(*replay), cli.run(*replay), cli.run(*replay, "--replay-name", "again")]
        assert [json.loads(it.stdout)["retried"] for it in runs] == [1, 0, 1]


def test_jobs_are_erased_by_field_or_id(cli: Cli, shop, name):
    first, second, third = (shop[0].enqueue(a, 0).id for a in (1, 2, 3))
    erase = ("tasks", "erase", name, "--field", "a=1")  # it may print its progress on stderr
    listed, _total, by_task = cli.run(*erase, "--dry-run").stdout.decode().splitlines()
    assert (listed, by_task.split()[:2]) == (first, ["shop.add:", "1"])
    assert json.loads(cli.run(*erase, second, "-o", "json").stdout)["jobs"] == sorted([first, second])
    assert [job["id"] for job in cli.json("tasks", "list", name)] == [third]

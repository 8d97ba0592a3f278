"""What a job's log lines say, which of them a failed attempt keeps, and where its traceback begins."""

import asyncio
import io
import json
import logging
from concurrent.futures import ThreadPoolExecutor

import pytest

from millpond.errors import InvalidConfig
from millpond.tasks import App, JobFailed, JobLogFilter, current, failure_kind, log_fields
from millpond.tasks._working.last_lines import CHARACTERS_MAX, LINES_MAX
from millpond.tasks._working.logs import LogOptions, process_logging
from millpond.tasks.worker import speaking

log = logging.getLogger("shop")


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def bare(monkeypatch):
    """Call it to get a program that has not set up logging. pytest adds its handlers after the fixtures."""

    def strip():
        monkeypatch.setattr(logging.root, "handlers", [])
        monkeypatch.setattr(logging.root, "level", logging.WARNING)

    return strip


def failed(job):
    with pytest.raises(JobFailed):
        job.result()
    return job.info()


def messages(error):
    return [line.partition(": ")[2] for line in error.log.splitlines()]


def test_each_attempt_keeps_its_own_lines_and_they_do_not_change_its_kind(app):
    @app.task(retries=1)
    async def pay(line: int) -> None:
        log.warning("attempt %d", current().attempt)
        log.debug("not enabled")
        await asyncio.to_thread(log.error, f'\n  File "other.py", line {line}, in other')
        raise ValueError

    one, other = failed(pay.enqueue(1)), failed(pay.enqueue(2))
    assert [messages(error)[0] for error in one.errors] == ["attempt 1", "attempt 2"]
    assert "line 1, in other" in one.errors[0].log
    assert "not enabled" not in one.errors[0].log
    assert failure_kind(one) == failure_kind(other)


@pytest.mark.parametrize("text", ["", "\ud800" * 10_000], ids=["short", "long"])
def test_only_the_latest_lines_are_kept(app, text, monkeypatch):
    monkeypatch.setattr(log, "propagate", False)
    monkeypatch.setattr(log, "handlers", [logging.StreamHandler(io.StringIO())])

    @app.task(retries=0)
    def pay() -> None:
        for number in range(3 * LINES_MAX):
            log.warning("%d %s", number, text)
        log.warning("%d", "cannot be formatted")
        raise ValueError

    (error,) = failed(pay.enqueue()).errors
    assert error.type == "ValueError"
    assert messages(error)[-1].startswith(f"{3 * LINES_MAX - 1} ")
    assert len(error.log) <= CHARACTERS_MAX
    assert text or len(messages(error)) == LINES_MAX


def test_what_the_program_keeps_out_of_its_log_is_neither_stored_nor_logged(app, monkeypatch):
    class Redacting(logging.Formatter):
        def formatException(self, ei):  # noqa: N802 - as in `logging`
            return super().formatException(ei).replace("4242", "****")

    def redact(record):
        record.msg = str(record.msg).replace("card 4242", "card ****")
        return not record.msg.startswith("dropped")

    handler = logging.StreamHandler(io.StringIO())
    handler.setLevel("ERROR")
    handler.addFilter(redact)
    handler.setFormatter(Redacting())
    monkeypatch.setattr(logging.root, "handlers", [handler, handler])

    @app.task(retries=0)
    def pay() -> None:
        log.warning("below the level: 4242")
        log.error("dropped: 4242")
        log.error("card 4242", exc_info=OSError("4242"))
        log.error("again", exc_info=OSError("refused"))
        raise ValueError from OSError("4242")

    (error,) = failed(pay.enqueue()).errors
    assert messages(error) == ["card **** (OSError)", "again (OSError: refused)"]
    assert "direct cause" in handler.stream.getvalue()
    assert "OSError: 4242" not in handler.stream.getvalue()


def test_a_job_of_a_bulk_task_keeps_the_lines_of_its_last_call(app):
    @app.bulk_task(fail_on=ValueError)
    def index(numbers: list[int]) -> None:
        log.warning("%s %s", log_fields()["job_id"], numbers)
        if 2 in numbers:
            raise ValueError

    _, bad = (index.using(id=f"j{number}").enqueue(number) for number in (1, 2))
    assert messages(failed(bad).errors[0]) == ["j2 [2]"]


def test_the_filter_adds_the_job_and_keeps_extra(app, caplog, monkeypatch):
    monkeypatch.setattr(caplog.handler, "filters", [JobLogFilter()])

    @app.task(name="pay")
    def pay() -> None:
        current().step("charge", log.warning, "in a step")
        log.warning("in the body", extra={"job_id": "mine"})

    pay.using(id="j1").enqueue().result()
    log.warning("outside")
    assert [(it.job_task, it.job_id, it.job_attempt, it.job_step) for it in caplog.records] == [
        ("pay", "j1", 1, "charge"),
        ("pay", "mine", 1, "-"),
        ("-", "-", "-", "-"),
    ]


def test_a_thread_replays_until_it_has_passed_the_stored_steps(app):
    said = []

    def say(text):
        if not current().is_replaying:
            said.append(text)

    @app.task
    def remind() -> None:
        say("begun")
        current().step("one", say, "in one")
        say("before the first")
        current().sleep("first", 60)
        say("before the second")
        current().sleep("second", 60)
        current().step("two", say, "in two")
        say("done")

    remind.enqueue().result()
    assert said == ["begun", "in one", "before the first", "before the second", "in two", "done"]


def test_a_branch_that_has_ended_replays_while_another_waits(app):
    said = []

    async def branch(name, seconds):
        await current().asleep(name, seconds)
        if not current().is_replaying:
            said.append(name)

    @app.task
    async def both() -> None:
        await asyncio.gather(branch("a", 60), branch("b", 600), branch("c", 6000))

    both.enqueue().result()
    assert said == ["a", "b", "c"]


def decline():
    raise KeyError("card")


def functions_in(traceback):
    return [line.rpartition(" in ")[2] for line in traceback.splitlines() if 'File "' in line]


def test_tracebacks_have_only_the_programs_frames_also_in_causes_members_and_the_log(app, caplog):
    @app.around
    def hook(_job):
        yield

    @app.on_failure
    def page(_failure):
        decline()

    @app.task(retries=0)
    def pay() -> None:
        with ThreadPoolExecutor() as pool:
            in_pool = pool.submit(decline).exception()
        try:
            current().step("charge", decline)
        except KeyError as error:
            raise ExceptionGroup("both", [in_pool]) from error

    (error,) = failed(pay.enqueue()).errors
    assert functions_in(error.traceback) == ["pay", "decline", "pay", "decline"]
    assert functions_in(caplog.text) == ["pay", "decline", "pay", "decline", "page", "decline"]
    assert caplog.records[0].exc_info[0] is ExceptionGroup


def test_json_lines_have_the_job_and_whatever_is_passed_as_extra(app, bare, capsys):
    @app.task(name="pay")
    def pay() -> None:
        logging.info("paid", extra={"sum": float("nan")})  # noqa: LOG015 - it must not set up logging

    bare()
    with process_logging(LogOptions(format="json")) as logs:
        logs.take_root()
        pay.using(id="j1").enqueue().result()
        logging.getLogger("millpond").info("only with a level")
    line = json.loads(capsys.readouterr().err)
    assert line.pop("time").endswith("Z")
    job = {"job_task": "pay", "job_id": "j1", "job_attempt": 1}
    assert line == {"level": "info", "logger": "root", "message": "paid", "sum": "nan", **job}
    assert (logging.root.handlers, logging.root.level) == ([], logging.WARNING)


def test_a_lifespan_can_still_set_up_logging_and_no_line_comes_twice(bare, capsys):
    bare()
    with process_logging(LogOptions()) as logs:
        log.warning("\x1b[8mearly")
        logging.basicConfig(format="own %(message)s")
        logs.take_root()
        log.info("below its level")
        logging.getLogger("millpond").warning("late")
    early, late = capsys.readouterr().err.splitlines()
    assert early.endswith("Z WARNING shop: \\x1b[8mearly")
    assert late == "own late"


def test_a_task_can_still_set_up_logging(bare, capsys):
    bare()
    basic_config = logging.basicConfig
    with process_logging(LogOptions()) as logs:
        logs.take_root()
        logging.basicConfig(format="own %(message)s")
        log.info("below its level")
        log.warning("late")
    assert capsys.readouterr().err == "own late\n"
    assert logging.basicConfig is basic_config


def test_a_worker_warns_of_no_tasks_and_of_a_queue_without_any(app, caplog, capsys):
    with speaking([app.running()], LogOptions()):
        assert 'App("shop", include=["shop.mail"])' in caplog.text
    caplog.clear()
    app.task(name="report", cron="0 6 * * *", queue="slow")(lambda: None)
    app.task(name="mail")(lambda: None)
    with speaking([app.running(queues=["slow", "slwo"])], LogOptions()):
        (warning,) = caplog.messages
    assert "the queue 'slwo'" in warning
    assert [" ".join(line.split()) for line in capsys.readouterr().err.splitlines()[-3:]] == [
        "tasks report",
        "schedule report: 0 6 * * * (UTC)",
        "leaves default to other workers",
    ]


@pytest.mark.parametrize("key", ["log_level", "log_format"])
def test_a_wrong_option_is_refused(app, key):
    with pytest.raises(InvalidConfig, match=key):
        app.running().run(**{key: "loud"})


@pytest.mark.parametrize("level", [None, "info"])
def test_client_libraries_log_info_only_if_the_user_sets_a_level(bare, level, monkeypatch):
    bare()
    monkeypatch.setattr(logging.getLogger("stripe"), "level", logging.INFO)
    names = ["shop", "stripe", "httpx", "azure.core.pipeline"]
    with process_logging(LogOptions(level=level)) as logs:
        logs.take_root()
        enabled = [name for name in names if logging.getLogger(name).isEnabledFor(logging.INFO)]
    assert enabled == (names if level else names[:2])
    assert logging.getLogger("httpx").level == logging.NOTSET

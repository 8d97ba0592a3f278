"""A job that does not get on says where it is, and its time line is in order."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from millpond._jobs.backend_types import Put, Stored
from millpond._jobs.call import encode
from millpond._jobs.owner.channels import Channels
from millpond.tasks import App, current
from millpond.tasks._rules.running_steps import RunningFunction, running_in, running_key
from millpond.tasks._working import slow_steps
from millpond.wire.errors import OperationTimeout


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def lines(job):
    return [event.what.partition(" on ")[0] for event in job.info().timeline if "due" not in event.what]


def test_each_attempt_begins_before_its_steps_although_it_has_had_several_passes(app, millpond_tasks):
    @app.task(retries=[5])
    def order() -> None:
        job = current()
        job.step("charge", int)
        job.sleep("cool off", 60)
        if job.attempt == 1:
            raise OSError
        job.step("ship", int)
        job.sleep("travel", 60)

    job = order.enqueue()
    millpond_tasks.drain()
    first_pass = ["enqueued", "attempt 1 began", "step 'charge' done", "began to wait for step 'cool off'"]
    assert lines(job) == first_pass
    job.result()
    assert lines(job) == [
        *first_pass,
        "step 'cool off' done",
        "attempt 1 failed: OSError",
        "attempt 2 began",
        "step 'ship' done",
        "began to wait for step 'travel'",
        "step 'travel' done",
        "done",
    ]


def test_steps_of_an_interrupted_attempt_are_not_shown_under_the_next_one(app):
    @app.task
    def order() -> None:
        current().step("charge", int)
        current().sleep("cool off", 60)

    job = order.enqueue()
    job.result()
    info = replace(job.info(), attempts=2, worker="w2")  # a dead worker stores no error
    assert [(event.at, event.what) for event in info.timeline if "attempt" in event.what] == [
        (info.steps[0].started_at, "attempt 1 began"),
        (info.started_at, "attempt 2 ran on w2; attempt 1 was interrupted"),
    ]


def test_a_parent_names_its_first_unfinished_children_and_why_they_wait(app, millpond_tasks):
    @app.task(name="part")
    def part(number: int) -> None:
        if number:
            current().wait(f"go {number}")

    @app.task
    def whole() -> None:
        current().call_many("parts", [part.later(number) for number in range(8)])

    job = whole.enqueue()
    millpond_tasks.drain()
    info = job.info()
    assert info.why.endswith("7 jobs have not ended.")
    assert (info.unfinished_children, [it.step for it in info.children]) == (
        7,
        [f"go {n}" for n in range(1, 6)],
    )
    first = info.children[0]
    assert (first.task, first.called_in, first.waits_for) == ("part", "parts", "signal")
    assert first.why == app.job(first.id).info().why == "It waits for the signal 'go 1'."
    job.cancel(force=True)
    assert (job.info().children, job.info().unfinished_children) == ((), 0)


def test_unread_messages_name_their_channels_if_the_owner_does(app, millpond_tasks, monkeypatch):
    @app.task
    def talk() -> None:
        current().receive_message("turn", channel="chat")

    job = talk.enqueue()
    millpond_tasks.drain()
    for channel in ("caht", "caht", "other"):
        job.send_message(channel)
    assert job.info().unread_channels == {"caht": 2, "other": 1}
    assert job.info().why.endswith("It has 2 unread messages on 'caht'.")
    monkeypatch.setattr(Channels, "count_unread", lambda _: {})
    assert (job.info().unread_messages, job.info().why) == (
        3,
        "It waits for a message on the channel 'chat'.",
    )


def test_a_noted_step_is_running_until_the_history_has_its_end(app, millpond_tasks):
    seen = []

    def look() -> None:
        info = job.info()
        seen.append((info.step, [(step.name, step.state) for step in info.steps]))

    def slow() -> None:
        note = encode([RunningFunction("slow", app.session.now_ms())])
        put = Put(running_key(current().message, 1), note, None)
        app.session.call(lambda jobs: jobs.port.put([put]))
        look()

    @app.task
    def order() -> None:
        current().step("quick", int)
        current().step("slow", slow)
        look()

    job = order.enqueue()
    job.result()
    assert seen == [
        ("slow", [("quick", "done"), ("slow", "running")]),
        (None, [("quick", "done"), ("slow", "done")]),
    ]


class Backend:
    """A session and a port, whose time passes only in `pass_time`."""

    has_real_time = True

    def __init__(self) -> None:
        self.time_ms = 0
        self.notes: list[list[str]] = []
        self.ttls_ms: list[int] = []
        self.writers: list[asyncio.Task[None]] = []
        self.is_down = False

    def now_ms(self) -> int:
        return self.time_ms

    def start(self, work, _on_interrupt) -> None:
        self.writers.append(asyncio.ensure_future(work(SimpleNamespace(port=self))))

    async def put(self, writes) -> None:
        if self.is_down:
            raise OperationTimeout(what="writing", timeout=1)
        self.notes += [[it.name for it in running_in(Stored(write.value, 1))] for write in writes]
        self.ttls_ms += [write.ttl_ms for write in writes]

    async def pass_time(self, ms: int) -> None:
        self.time_ms += ms
        for _ in range(5):
            await asyncio.sleep(0)


@pytest.fixture
def backend(monkeypatch):
    monkeypatch.setattr(slow_steps, "LOOK_SECONDS", 0)
    return Backend()


@contextmanager
def trying(steps, note, function):
    steps.begin_try(note, function)
    yield
    steps.end_try(note, function)


async def test_quick_steps_cost_no_write_and_a_slow_one_is_noted_once(backend):
    steps = slow_steps.SlowSteps(backend)
    for number in range(10):
        with trying(steps, ("key", 60), RunningFunction(f"quick {number}", 0)):
            await backend.pass_time(slow_steps.SLOW_MS - 1)
    await backend.pass_time(5000)
    assert (backend.notes, [writer.done() for writer in backend.writers]) == ([], [True])
    with trying(steps, ("key", 60), RunningFunction("slow", 0)):
        backend.is_down = True
        await backend.pass_time(slow_steps.SLOW_MS)
        backend.is_down = False
        await backend.pass_time(60_000)
        assert backend.notes == [["slow"]]
    await backend.pass_time(0)
    assert (backend.notes, all(writer.done() for writer in backend.writers)) == ([["slow"], []], True)
    assert backend.ttls_ms == [60_000 + slow_steps.OVERRUN_MS, slow_steps.OVERRUN_MS]


async def test_a_note_names_only_the_first_of_many_functions(backend):
    steps = slow_steps.SlowSteps(backend)
    names = [f"step {number}" for number in range(slow_steps.NAMED_MAX + 1)]
    with ExitStack() as stack:
        for name in names:
            stack.enter_context(trying(steps, ("key", float("inf")), RunningFunction(name, 0)))
        await backend.pass_time(slow_steps.SLOW_MS)
    await backend.pass_time(0)
    assert backend.notes == [names[:-1], []]

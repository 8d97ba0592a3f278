"""Runs a body as a job in memory, with the real SDK, and crashes its passes.

It uses only what the legacy SDK has too, so that it can show the faults of releases.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import nullcontext, suppress
from contextvars import Context, ContextVar
from unittest.mock import patch

from millpond.errors import InvalidRequest
from millpond.tasks import App, current
from millpond.tasks.app import apps
from millpond.testing import tasks as in_memory
from tests.sim.bodies.deploys import RENAMED
from tests.sim.bodies.generate import Event, forward_steps, nodes_in
from tests.sim.bodies.interpret import Interpreter, at_once, is_cancellation, seen_of
from tests.sim.bodies.outside import ONE_NAME, Dead, is_sending
from tests.sim.bodies.plain import result_of_child

EPOCH_MS = 1_800_000_000_000
CRASHES_MAX = 200
SECONDS_MAX = 20_000
"""By then, a job has ended or is stuck."""

attempts = sys.modules[in_memory.Attempts.__module__]  # each release has it in another place
AttemptOutcome = getattr(attempts, "AttemptOutcome", None) or attempts.Ending  # its legacy name

_pass = ContextVar("the pass", default=None)


async def _latency(seconds):
    """A real call waits for another thread, so it sets no timer that would count as the body's."""
    if not is_sending.get():
        return await asyncio.sleep(seconds)
    over = asyncio.Event()
    asyncio.get_running_loop().call_later(seconds, over.set, context=Context())
    return await over.wait()


class _Clock:
    def __init__(self, loop):
        self._loop = loop

    @property
    def now_ms(self):
        return EPOCH_MS + int(self._loop.now * 1000 + 0.001)


class _Pass:
    def __init__(self):
        self.is_dead = False
        self.is_stopping = False


class World:
    """`faults` is "none", "stores" for a crash after each stored outcome, or "any" for crashes and deploys at
    random moments too.
    """

    def __init__(self, body, outside, faults):
        self.body, self.outside, self.faults = body, outside, faults
        self.loop, self.random = outside.loop, outside.random
        self.passes = self.crashes = 0
        self.deploy = body.deploy
        self.has_had_child = False
        self.stops = 0
        """How often a pass has stopped for changes that were not declared."""
        self.items = []
        """What a reader gets of the job's output."""
        self._own = self._worker = self._job = None
        self._output_writers = set()
        """The tasks whose latest call has only stored output."""
        self.app = App("generated")
        apps.discard(self.app)
        self._task = self._declare()
        outside.forward_steps = forward_steps(body)
        outside.removed = body.deploy.removed if body.deploy else {}
        outside.is_stored_under_other_name = self._is_stored_under_other_name
        outside.is_alive = lambda: (it := _pass.get()) is None or not it.is_dead

    def _declare(self):
        @self.app.task(name="child", retries=0)
        def child(number: int, seconds: float = 0) -> str:
            self.has_had_child = True
            if seconds:
                current().sleep("work", seconds)
            return result_of_child(number)

        @self.app.task(name="letter", retries=0)
        def letter(name: str) -> None:
            self.outside.delivered[name] += 1

        def announce(event: Event) -> None:
            self.outside.delivered[event.name] += 1

        for name in sorted(self.body.varying):
            task_name = f"announce_{name.replace(' ', '_')}"
            self.outside.announcers[name] = self.app.task(name=task_name, retries=0)(announce)

        async def coroutine() -> list:
            try:
                view = await Interpreter(current(), self.outside, is_async=self.body.is_async).run(
                    self.body.nodes, {}
                )
            except Exception as error:  # it is the body's result
                if is_cancellation(error):
                    raise
                return ["raised", repr(seen_of(error))]
            return ["returned", view]

        def plain() -> list:
            return at_once(coroutine())

        self.outside.child = child.later
        self.outside.letter = letter
        options = {"name": "body", "retries": [0] * 3, "time_limit": None}
        if self.body.cancelled_at is not None:  # earlier releases need the option
            options["graceful_cancel"] = "explicit"
        return self.app.task(**options)(coroutine if self.body.is_async else plain)

    # --- deploys ----------------------------------------------------------------------------------------

    def _is_stored_under_other_name(self, name):
        if self.outside.deploy is None or name not in self.deploy.renamed:
            return False
        job = current()
        return name in job.stepper.rules.history.steps and job.step_id != job.stepper.rules.step_id(name)

    def _check_names(self, job):
        """No wait or child may begin under its new name if it has under the old one."""
        if self.outside.deploy is None or job.stepper is None:
            return
        steps = job.stepper.rules.history.steps
        for name in self.deploy.renamed & steps.keys():
            if (new := steps.get(name + RENAMED)) is not None and new.state in ("waiting", "done"):
                self.outside.breaches.append((ONE_NAME, name))

    def _after_pass(self, outcome):
        """After a stop, deploy the missing declarations. If none are missing, fail the job at once."""
        is_undeclared = self.outside.deploy is not None and self.deploy.declares == "once stopped"
        has_diverged = outcome.kind == "error" and outcome.error[0] == "InvalidRequest"
        if not (is_undeclared and (outcome.kind == "unfit" or has_diverged)):
            return outcome._replace(kind="fail") if outcome.kind == "unfit" else outcome
        self.stops += 1
        self.deploy = self.deploy._replace(declares="at the start")
        return AttemptOutcome("snooze")

    # --- crashes ----------------------------------------------------------------------------------------

    def _crash(self, own):
        if own.is_dead or self.crashes >= CRASHES_MAX:
            return
        own.is_dead = True
        self.crashes += 1
        self.outside.has_fresh_outcome = False
        if self.body.is_async:
            self.loop.call_soon(self._kill, own)

    def _kill(self, own):
        """The process is gone, so its tasks and threads end at once."""
        if own is not self._own:
            return
        for thread in list(self.loop.threads):
            thread.done() or thread.set_exception(Dead())
        for task in self._tasks_of_pass():
            task.cancel()
        if self._tasks_of_pass():
            self.loop.call_soon(self._kill, own)

    def _tasks_of_pass(self):
        return asyncio.all_tasks(self.loop) - {self._worker}

    def _before_call(self):
        own = _pass.get() or (
            self._own if asyncio.current_task(self.loop) not in (None, self._worker) else None
        )
        if own is not None and own.is_dead:
            raise Dead
        return own, self.app.session.port.owner.keys.version if hasattr(
            self.app.session.port, "owner"
        ) else None

    def _after_call(self, own, version):
        port = self.app.session.port
        has_written = version is None or version != port.owner.keys.version
        has_stored = own is not None and has_written and self.outside.has_fresh_outcome
        if (task := asyncio.current_task(self.loop)) in self._output_writers:
            self._output_writers.remove(task)
            has_stored = own is not None and self.faults == "any" and self.random.random() < 0.1
        if has_stored and self.random.random() < {"none": 0, "stores": 1, "any": 0.3}[self.faults]:
            self._crash(own)
        if own is not None and own.is_dead:
            raise Dead

    def _switch_threads(self):
        """Not under the lock for settling a wait, at which the next thread could block for good."""
        threads = self.outside.threads
        stepper = self._job.stepper if threads.take_turns else None
        if stepper is None or not stepper.settling._is_owned():
            threads.switch()

    def _patches(self, session):
        call, run = session.call, session._run

        def crashing_call(work, **options):
            self._switch_threads()
            before = self._before_call()
            result = call(work, **options)
            self._after_call(*before)
            self._switch_threads()
            return result

        async def crashing_acall(work, **options):
            await _latency(self.random.choice([0, 0.0001, 0.001]))
            before = self._before_call()
            result = await in_memory._awaited(work(session.jobs))
            if not self.body.is_calm:
                await _latency(self.random.choice([0, 0.001, 0.3]))
            self._after_call(*before)
            return result

        async def crashing_run(task, job, given):
            if task is not self._task:
                return await run(task, job, given)
            self.passes += 1
            if self.deploy is not None and self.passes >= self.deploy.first_pass:
                self.outside.deploy = self.deploy
            self._own = own = _Pass()
            self._job = job
            if self.faults == "any":
                self._plan_fault(own, job)
            token = _pass.set(own)
            try:
                outcome = await run(task, job, given)
            except (Dead, asyncio.CancelledError):
                assert own.is_dead
            finally:
                _pass.reset(token)
            has_crashed, own.is_dead = own.is_dead, True
            self._kill(own)  # also the branches that a body has left behind
            while self._tasks_of_pass():
                await asyncio.sleep(0)
            self._own = None
            self._check_names(job)
            if has_crashed and self.body.emits and job.stepper is not None and job.stepper.rules.is_loaded:
                stored = job.stepper.rules.history.steps
                self.outside.emitted.note_crash({name.removesuffix(RENAMED) for name in stored})
            if has_crashed:
                return AttemptOutcome("snooze")
            return self._after_pass(outcome)

        return {"call": crashing_call, "acall": crashing_acall, "_run": crashing_run}

    def _late_writers(self):
        """Let the writer in the background be late for half of the items, as a real one is."""
        if not self.outside.emitted.emits:
            return nullcontext()
        # Its own module differs between releases.
        from millpond.tasks._steps.stepper import Emitter  # noqa: PLC0415 - the legacy SDK lacks it

        start_writer = Emitter._start_writer
        store = Emitter.store

        async def noted_store(emitter, jobs):
            self._output_writers.add(asyncio.current_task(self.loop))
            await store(emitter, jobs)

        def start_or_not(emitter):
            emitter._is_writing = False
            if self.random.random() < 0.5:
                start_writer(emitter)

        return patch.multiple(Emitter, _start_writer=start_or_not, store=noted_store)

    def _plan_fault(self, own, job):
        draw, after_s = self.random.random(), self.random.choice([0.0005, 1.0, self.random.uniform(0, 8)])
        if draw < 0.3:
            self.loop.call_later(after_s, self._crash, own)
        elif draw < 0.5 and hasattr(job, "_place"):
            job._place(lambda: own.is_stopping, None)
            self.loop.call_later(after_s, setattr, own, "is_stopping", True)

    # --- the run ----------------------------------------------------------------------------------------

    def _answer(self, job, node):
        with suppress(InvalidRequest):  # it has come too late
            if node.kind == "signal":
                job.signal(node.name, node.name)
                if self.deploy is not None and node.name in self.deploy.renamed:
                    job.signal(node.name + RENAMED, node.name)
            else:
                job.send_message(node.name, node.name, idempotency_key="once")

    async def _work(self, fixture, job):
        """Run the jobs that are due. People answer meanwhile too."""

        def answer():
            nonlocal timer
            for node in self.outside.due_answers():
                self._answer(job, node)
            timer = self.loop.call_later(0.5, answer)

        timer = None
        answer()
        try:
            await fixture.adrain()
        finally:
            timer.cancel()

    async def play(self):
        """Return the description of the job when it has ended, or is stuck."""
        self._worker = asyncio.current_task()
        with in_memory.TasksInMemory() as fixture, self._late_writers():
            fixture.replay = False  # earlier releases lack the argument
            fixture._clock = _Clock(self.loop)
            session = self.app.session
            for name, replacement in self._patches(session).items():
                setattr(session, name, replacement)
            job = self._task.enqueue()
            for node in nodes_in(self.body.nodes):
                if node.how == "early":
                    self._answer(job, node)
            if self.body.cancelled_at is not None:
                self.loop.call_later(self.body.cancelled_at, job.cancel)
            while self.loop.now < SECONDS_MAX:
                await self._work(fixture, job)
                if (info := job.info()).is_final:
                    self.items = list(job.output()) if self.outside.emitted.emits else []
                    return info
                timers = [at for at, *_ in self.outside.answers[:1]]
                if self.body.cancelled_at is not None and self.loop.now < self.body.cancelled_at:
                    timers.append(self.body.cancelled_at)
                if (timer_ms := session.port.next_timer_ms()) is not None:
                    timers.append((timer_ms - EPOCH_MS) / 1000)
                await asyncio.sleep(max(0.001, min(timers, default=SECONDS_MAX) - self.loop.now))
            return job.info()

"""What lies outside a body and outlasts its passes: the clock, the effects of its steps, and its helpers."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import contextmanager
from contextvars import ContextVar
from heapq import heappop, heappush
from itertools import count

from tests.sim.bodies.generate import Event

TIE_SECONDS = 0.06
"""Rivals that end within this time may win in either order."""

_ends = ContextVar("ends", default=None)
is_sending = ContextVar("is sending", default=False)


class _Selector:
    def __init__(self, loop):
        self._loop = loop

    def select(self, timeout):
        assert timeout is not None, "nothing is left that could happen"
        self._loop.now += timeout
        return []


class _Numbered:
    """asyncio keeps futures in sets, whose order would otherwise depend on addresses and not on the seed."""

    def __init__(self, loop, *args, **options):
        self.number = next(loop.numbers)
        super().__init__(*args, loop=loop, **options)

    def __hash__(self):
        return self.number


class _Task(_Numbered, asyncio.Task): ...


class _Future(_Numbered, asyncio.Future): ...


class VirtualLoop(asyncio.BaseEventLoop):
    """Its clock jumps to the next timer. A function for a thread runs at once, and says how long it takes."""

    def __init__(self):
        super().__init__()
        self._selector = _Selector(self)
        self.now = 0.0
        self.thread_seconds = 0.0
        self.threads = set()
        self.numbers = count()
        self.set_task_factory(_Task)

    def create_future(self):
        return _Future(self)

    def time(self):
        return self.now

    def _process_events(self, _events):
        pass

    def _write_to_self(self):
        pass

    def run_in_executor(self, _executor, function, *args):
        future, self.thread_seconds = self.create_future(), 0.0
        try:
            result = function(*args)
            end = lambda: future.done() or future.set_result(result)  # noqa: E731 - one of two
        except Exception as raised:  # the future gets it
            end = lambda error=raised: future.done() or future.set_exception(error)  # noqa: E731 - as above
        self.threads.add(future)
        future.add_done_callback(self.threads.discard)
        self.call_later(self.thread_seconds, end)
        return future


class Differs(Exception):
    """Its arguments are the broken promise, and what was seen."""


SAME = "a body sees the same in every pass, once a function has run because of it"
ONCE = "a function does not run again once the body has continued with its outcome"
ONE_NAME = "no stored step's effect happens under two names"
NO_FURTHER = "once a call has raised JobCancelled, further calls only undo steps"
SENT_ONCE = "a body's send makes one job, which every pass gets"


class Dead(BaseException):
    """Ends whatever a pass still does after its crash."""


class Outside:
    """The surroundings of one run of a body."""

    def __init__(self, body, loop, random, emitted, threads):
        self.body = body
        self.loop = loop
        self.emitted = emitted
        self.threads = threads
        self.random = random
        self.effects = set()
        """The names of the functions that have begun."""
        self.breaches = []
        self.has_tie = False
        self.has_fresh_outcome = False
        """Whether a function has ended since the last crash."""
        self.is_alive = lambda: True
        """Whether the calling pass has not crashed."""
        self.answers = []
        self.child = None
        self.letter = None
        """The task that the body enqueues. Plain Python has none."""
        self.announcers = {}
        """For each send whose argument varies: the task that gets it."""
        self.sent = {}
        """The job that each send has returned."""
        self.delivered = Counter()
        self._send_tries = Counter()
        self.removed = {}
        """The calls that the job's first release makes, and its deploy removes."""
        self.is_stored_under_other_name = lambda _name: False
        """For the function that is running."""
        self.deploy = None
        """The deploy that the latest pass has met, if any."""
        self.stalls = None
        """The generator of the loop's stalls, if it has any."""
        self.forward_steps = set()
        self.open_sagas = set()
        """The blocks that the latest pass has begun, and has neither left nor undone."""
        self._first_starts = {}
        self._relied_on = {}
        self._numbers = count()

    def seconds_since_first(self, name):
        return self.loop.now - self._first_starts[name]

    def shuffled(self, items):
        return self.random.sample(items, len(items))

    def may_stall(self):
        """Perhaps hold the loop for some seconds, a few of its turns from now, as a blocking library does."""

        def stall(turns, seconds):
            if turns:
                self.loop.call_soon(stall, turns - 1, seconds)
            else:
                self.loop.now += seconds

        if self.stalls is not None and self.stalls.random() < 0.1:
            stall(self.stalls.choice([1, 1, 2, 3, 10, 30]), self.stalls.uniform(0.5, 7))

    def answer_later(self, node):
        heappush(
            self.answers,
            (self._first_starts[f"ask for {node.name}"] + node.seconds, next(self._numbers), node),
        )

    def due_answers(self):
        while self.answers and self.answers[0][0] <= self.loop.now:
            yield heappop(self.answers)[2]

    # --- effects ----------------------------------------------------------------------------------------

    def note_seen(self, name, seen):
        if self.is_alive() and self._relied_on.get(name, seen) != seen:
            self.breaches.append((SAME, name, self._relied_on[name], seen))

    async def send(self, name, method):
        if not self.is_alive():
            raise Dead
        self._send_tries[name] += 1
        job_id = None
        if self.letter is not None:
            self.has_fresh_outcome |= self._send_tries[name] == 1  # so that a crash follows the next write
            task, argument = self.letter, name
            if name in self.announcers:
                task, argument = self.announcers[name], Event(name)
            sent = getattr(task, method)([(argument,)] if method == "enqueue_many" else argument)
            is_sending.set(True)
            try:
                job_id = (await sent if method == "aenqueue" else sent).id
            finally:
                is_sending.set(False)
        if self.sent.setdefault(name, job_id) != job_id:
            self.breaches.append((SENT_ONCE, name, self.sent[name], job_id))

    def _begin(self, node, view, emit):
        """Returns for how long the function has yet to run. A negative length begins anew at each start."""
        if not self.is_alive():
            return 0
        if self.is_stored_under_other_name(node.name):
            self.breaches.append((ONE_NAME, node.name))
        if node.name in self._relied_on:
            self.breaches.append((ONCE, node.name))
        for name, seen in view.items():
            self.note_seen(name, seen)
        self._relied_on |= view
        emit("begins")
        self.effects.add(node.name)
        self._first_starts.setdefault(node.name, self.loop.now)
        return (
            -node.seconds if node.seconds < 0 else max(0, node.seconds - self.seconds_since_first(node.name))
        )

    def function_of(self, node, view, outcome, emit, *, is_after_cancellation):
        def end():
            if is_after_cancellation and node.name in self.forward_steps and self.is_alive():
                self.breaches.append((NO_FURTHER, node.name))
            if self.is_alive():
                emit("ends")
            self.has_fresh_outcome = True
            return outcome()

        async def coroutine():
            self.note_end(seconds := self._begin(node, view, emit))
            await asyncio.sleep(seconds)
            return end()

        def plain():
            self.loop.thread_seconds = seconds = self._begin(node, view, emit)
            self.threads.switch()
            if not self.is_alive():  # another thread's last write would store its result
                raise Dead
            self.note_end(seconds)
            return end()

        return coroutine if node.how == "coroutine" else plain

    # --- ties -------------------------------------------------------------------------------------------

    @contextmanager
    def rivalry(self):
        """Surround branches whose order matters."""
        token = _ends.set([])
        try:
            yield
        finally:
            _ends.reset(token)

    def note_end(self, after_s):
        """Note when something is going to end, since a rival may cancel it just before that."""
        if (ends := _ends.get()) is not None:
            at = self.loop.now + after_s
            self.has_tie |= any(abs(at - other) < TIE_SECONDS for other in ends)
            ends.append(at)

"""Runs the threads of a body one at a time, in an order and on a clock that follow from the seed."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from threading import Semaphore
from unittest.mock import patch

SDK_THREADS = "millpond.tasks._steps.concurrency.threads"
DELAYS_SECONDS = (0.001, 0.001, 0.001, 0.01, 0.1)
"""The most that a thread loses at a switch. The longest lets the SDK take the pass for quiet."""


class FreeThreads:
    """The operating system orders them, and may switch inside the SDK. Their waits take real time."""

    take_turns = False

    def run(self, functions):
        """Return the future of each function, when all have ended."""
        with ThreadPoolExecutor(len(functions)) as pool:
            return [pool.submit(copy_context().run, function) for function in functions]

    def switch(self):
        pass


class SeededThreads:
    """Stands in for the module `time`. A thread runs until it sleeps, and then the next one that is due."""

    def __init__(self, random):
        self._random = random
        self._now = 0.0
        self._due = {}
        """By the gate at which a thread waits: when it goes on."""
        self._running = None
        """The gate of the thread that runs. None: the body's own does."""

    @property
    def take_turns(self):
        return self._running is not None

    def run(self, functions):
        """Return the future of each function, when all have ended."""
        with ThreadPoolExecutor(len(functions)) as pool:
            futures = [self._submit(pool, function) for function in functions]
            self._run_next()
        return futures

    def _submit(self, pool, function):
        def in_turn():
            gate.acquire()
            return function()

        gate = Semaphore(0)
        self._due[gate] = self._now + self._delay()
        future = pool.submit(copy_context().run, in_turn)
        future.add_done_callback(lambda _: self._run_next())
        return future

    def _delay(self):
        return self._random.uniform(0, self._random.choice(DELAYS_SECONDS))

    def _run_next(self):
        self._running = gate = min(self._due, key=self._due.get, default=None)
        if gate is not None:
            self._now = self._due.pop(gate)
            gate.release()

    def switch(self):
        """Perhaps let other threads run first."""
        if self.take_turns:
            self.sleep(self._delay())

    def sleep(self, seconds):
        if (gate := self._running) is None:
            self._now += seconds
            return
        self._due[gate] = self._now + seconds
        self._run_next()
        gate.acquire()

    def monotonic(self):
        return self._now


@contextmanager
def seeded_threads(random):
    """The threads are free without `random`, and in a release whose waits are in another module."""
    if random is None or SDK_THREADS not in sys.modules:
        yield FreeThreads()
        return
    with patch.object(sys.modules[SDK_THREADS], "time", SeededThreads(random)) as threads:
        yield threads

"""Handlers that do what other people's code does. A message is JSON: what to do, and where to note it."""

from __future__ import annotations

import asyncio
import contextvars
import ctypes
import functools
import json
import multiprocessing
import os
import select
import signal
import sys
import threading
import time
import warnings
from contextlib import contextmanager, suppress
from pathlib import Path

TENANT = contextvars.ContextVar("tenant", default=None)
LET_GO = threading.Event()
"""Ends the handlers that hang in this process, so that a test leaves nothing behind."""


class Panic(BaseException):
    """As a library that is written in Rust raises it."""


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError


def note(job: dict, *words: object) -> None:
    with Path(job["notes"]).open("a") as file:
        file.write(json.dumps([job["id"], *words]) + "\n")


def _raise(error: BaseException):
    def do(_message, _job) -> None:
        raise error

    return do


def _generator(_message, _job):
    yield


def _twice(message, _job) -> None:
    message.reject("first")
    message.ack()


def _fork(leaves):
    def do(_message, _job) -> None:
        with warnings.catch_warnings(action="ignore"):
            child = os.fork()
        if child:
            raise ChildProcessError(f"status {os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])}")
        leaves()

    return do


def _terminate_child(_message, _job) -> None:
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    with warnings.catch_warnings(action="ignore"):
        child.start()
    child.terminate()
    child.join()
    status = child.exitcode
    child.close()
    raise ChildProcessError(f"status {status}")


def _leave_tenant(_message, _job) -> None:
    TENANT.set("ann")
    raise LookupError


ANYWHERE = {
    "raise": (_raise(ValueError("no")), "ValueError: no"),
    "half an emoji": (_raise(ValueError("\ud83d")), "ValueError: \\ud83d"),
    "long text": (_raise(ValueError("é" * 1_000_000)), "ValueError: éé"),
    "unprintable": (_raise(Unprintable()), "Unprintable"),
    "panic": (_raise(Panic("oh")), "Panic: oh"),
    "exit": (lambda *_: sys.exit(3), "SystemExit: 3"),
    "interrupt": (_raise(KeyboardInterrupt()), "KeyboardInterrupt"),
    "cancelled": (_raise(asyncio.CancelledError()), "CancelledError"),
    "generator exit": (_raise(GeneratorExit()), "GeneratorExit"),
    "stop iteration": (_raise(StopIteration()), "StopIteration"),
    "group": (_raise(BaseExceptionGroup("both", [Panic(), OSError()])), "both"),
    "generator": (_generator, "generator"),
    "twice": (_twice, "first"),
    "reason of bytes": (lambda message, _: message.reject(b"no"), "TypeError: reason"),
    "reason with half an emoji": (lambda message, _: message.reject("\ud83d\0"), "\\ud83d"),
    "delay of text": (lambda message, _: message.nack("soon"), "TypeError: delay"),
    "negative delay": (lambda message, _: message.release(-1), "ValueError: delay"),
    "delay without end": (lambda message, _: message.nack(float("inf")), "ValueError: delay"),
    "fork and return": (_fork(lambda: None), "status 0"),
    "fork and exit": (_fork(lambda: sys.exit(4)), "status 4"),
    "terminate a child": (_terminate_child, f"status {-signal.SIGTERM}"),
    "leave a variable": (_leave_tenant, "LookupError"),
}
"""What a handler does, and what the reason of its dead letter has."""

IN_THREADS = {"hang": (lambda *_: LET_GO.wait(), "time limit")}


async def _cancel_itself(_message, _job) -> None:
    asyncio.current_task().cancel()
    await asyncio.sleep(600)


async def _cancel_and_raise(_message, _job) -> None:
    asyncio.current_task().cancel()
    raise ValueError("before the cancellation came")


async def _stubborn(_message, _job) -> None:
    while not LET_GO.is_set():
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0.1)


async def _exit_in_a_task(_message, _job) -> None:
    async def leave() -> None:
        sys.exit(5)

    await asyncio.gather(leave())


ON_LOOPS = {
    "hang": (lambda *_: asyncio.sleep(600), "time limit"),
    "cancel itself": (_cancel_itself, "CancelledError"),
    "cancel itself and raise": (_cancel_and_raise, "before the cancellation came"),
    "ignore the time limit": (_stubborn, "time limit"),
    "exit in a task": (_exit_in_a_task, "SystemExit: 5"),
}

IN_PROCESSES = {
    "crash": (lambda *_: signal.raise_signal(signal.SIGSEGV), "SIGSEGV"),
    "be killed": (lambda *_: os.kill(os.getpid(), signal.SIGKILL), "SIGKILL"),
    "leave at once": (lambda *_: os._exit(7), "status 7"),
    "hold the interpreter": (lambda *_: ctypes.PyDLL(None).sleep(600), "time limit"),
}


def _good(message, job) -> None:
    assert TENANT.get() is None
    note(job, "done", message.attempt, os.getpid())


def _have_come(job) -> bool:
    return Path(job["notes"]).read_text().count('"here"') >= job["count"]


def _meet(message, job) -> None:
    """Wait until so many jobs are at work."""
    note(job, "here")
    while not _have_come(job):
        time.sleep(0.01)
    _good(message, job)


async def _meet_on_loop(message, job) -> None:
    note(job, "here")
    while not _have_come(job):
        await asyncio.sleep(0.01)
    _good(message, job)


def plain(message):
    job = json.loads(message.value)
    known = {"good": (_good,), "meet": (_meet,)} | ANYWHERE | IN_THREADS | IN_PROCESSES
    return known[job["do"]][0](message, job)


async def asynchronous(message):
    job = json.loads(message.value)
    known = {"good": (_good,), "meet": (_meet_on_loop,)} | ANYWHERE | ON_LOOPS | IN_PROCESSES
    await asyncio.sleep(0)
    return known[job["do"]][0](message, job)  # a coroutine is the worker's to await


@functools.wraps(asynchronous, assigned=())
def decorated(message):
    return asynchronous(message)


STARTED: list[int] = []


def on_start() -> None:
    STARTED.append(os.getpid())


@contextmanager
def around(message):
    """It tries to swallow exceptions."""
    job = json.loads(message.value)
    note(job, "before", STARTED.count(os.getpid()))
    with suppress(ValueError):
        yield
    note(job, "after")


def waits_for_its_outcome(message) -> None:
    message.ack().result(60)
    note(json.loads(message.value), "durable", message.id, message.is_last_attempt, [*message.headers])


def grows(message) -> None:
    job = json.loads(message.value)
    STARTED.append(b"x" * job["bytes"])
    _good(message, job)


def answers(message):
    if message.value == b"crash":
        os._exit(9)
    return b"x" * 10_000_000 if message.value == b"much" else message.value.upper()


def start_without_a_loop() -> None:
    asyncio.run(asyncio.sleep(0))
    TENANT.set("ann")


def notes_its_tenant(message) -> None:
    note(json.loads(message.value), "tenant", TENANT.get())


def crashes_late(message) -> None:
    """A job "late" outlasts its time limit, and ends its process when told to. A good one waits there."""
    job = json.loads(message.value)
    if job["do"] == "late":
        STARTED.append(job["id"])
        note(job, "late")
        while '"crash now"' not in Path(job["notes"]).read_text():
            time.sleep(0.01)
        os._exit(9)
    if STARTED:
        note(job, "beside")
        LET_GO.wait()
    _good(message, job)


async def exit_in_a_task_while_a_job_arrives(message) -> None:
    """The loop is left by SystemExit after it has seen that the next job is there, and before it reads it."""
    job = json.loads(message.value)
    if job["do"] == "good":
        _good(message, job)
        return

    async def leave() -> None:
        sys.exit(5)

    note(job, "here")
    select.select([message.lease._child._connection], [], [], 100)
    await asyncio.gather(leave())

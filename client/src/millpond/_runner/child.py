"""The main program of a pool's child process: runs handlers, and reports their outcomes to the worker.

`spawning.py` starts the process with `main`, and `pool.py` is the other end of its socket; `frames.py` lists
the messages. The child has no client. It runs the same task or thread handlers as a worker without a pool,
with `_Child` as their source of messages.
"""

from __future__ import annotations

import asyncio
import io
import multiprocessing.spawn
import os
import pickle
import selectors
import signal
import socket
import sys
import threading
import traceback
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from millpond._core.receipts import Receipt
from millpond._core.worker.messages import Message, reason_of, reply_of
from millpond._platform import system
from millpond._runner import forks, running
from millpond._runner.failures import described
from millpond._runner.frames import READ_BYTES, Frames, LeaseFacts, Setup, frame
from millpond._runner.handlers import Handlers, Work
from millpond._runner.job import finished, is_asynchronous
from millpond._runner.waiters import Waiters
from millpond._runtime.own_loop import run_to_end
from millpond.wire.errors import InvalidRequest
from millpond.wire.records.record import NO_HEADERS


class _Message(Message[Any, Any]):
    """A copy of the worker's message."""

    own_id = ""
    """The id that the message has in the worker's process."""
    lease: _RemoteLease

    @property
    def id(self) -> str:
        return self.own_id


class _RemoteLease:
    """A proxy for a message's lease, which the worker's process holds. Implements `Holder`.

    `number` identifies the job in both processes.
    """

    def __init__(self, child: _Child, number: int, facts: LeaseFacts) -> None:
        self.number = number
        self.failures = facts.failures
        self.is_last = facts.is_last
        self.is_redriven = facts.is_redriven
        self._child = child
        self._facts = facts
        self.was_cancelled = False
        self.has_begun = False

    def slot_key(self) -> int | None:
        return self._facts.slot

    def may_have_run(self) -> bool:
        return self._facts.may_have_run

    def held_until(self) -> float:
        return self._facts.held_until

    def may_begin(self) -> bool:
        return system.boottime() < self._facts.held_until

    def is_cancelled(self, _message: Message[Any, Any]) -> bool:
        return self.was_cancelled

    def note(self, *items: object) -> None:
        """Pass something to the `Work.on_note` of the worker's process."""
        self._child.send("note", self.number, *items)

    def defer(self, message: Message[Any, Any]) -> None:
        raise InvalidRequest(reason=f"message {message.id} cannot be deferred in a process of a pool")

    def settle(self, message: Message[Any, Any]) -> None:
        if message.limit is not None:
            self._child.send("park", self.number, message.limit)
        else:
            self._child.send("settle", self.number, message.outcome, message.delay, message.reason)
        if not self.has_begun:  # no handler will report the end
            self._child.end_job(self.number)

    def receipt(self, message: Message[Any, Any]) -> Receipt:
        if self._facts.receipt is None:
            raise InvalidRequest(reason=f"message {message.id} does not come from a cluster")
        return self._facts.receipt

    async def settled(self, _message: Message[Any, Any]) -> None:
        await asyncio.wrap_future(self._child.ask("durable", self.number))

    def wait(self, _message: Message[Any, Any], timeout: float | None) -> None:
        self._child.ask("durable", self.number).result(timeout)


class _Unpickler(pickle.Unpickler):
    """An unpickler that imports the program's main module only when a pickled object refers to it."""

    def __init__(self, data: bytes, main: dict[str, Any]) -> None:
        super().__init__(io.BytesIO(data))
        self._main = main

    def find_class(self, module: str, name: str) -> Any:
        if module == "__main__" and self._main:
            running.is_importing_main = True
            try:
                multiprocessing.spawn.prepare(self._main)
            finally:
                running.is_importing_main = False
                self._main.clear()
        return super().find_class(module, name)


class _Child:
    """The child's end of the connection to the worker: the `Source` of messages for its handlers."""

    is_shared = is_ordered = False

    def __init__(self, connection: socket.socket, frames: Frames, setup: Setup) -> None:
        self.is_over = False
        self._connection = connection
        self._frames = frames
        self._setup = setup
        self._sending = threading.Lock()
        """Keeps the frames of several threads apart, and guards `_last_question`."""
        self._ready: deque[_Message] = deque()
        self._questions: dict[int, Future[None]] = {}
        """The futures of the questions that the worker has not answered yet, by number."""
        self._leases: dict[int, _RemoteLease] = {}
        """The leases of the jobs that have not ended, by number."""
        self._last_question = 0

    async def run(self, handler: Any, arounds: tuple[Any, ...], on_start: Any) -> None:
        """Run jobs until the worker closes the connection."""
        loop = asyncio.get_running_loop()
        setup = self._setup
        self._waiters = Waiters(loop)
        self._ended = asyncio.Event()
        # A thread cannot be stopped at its time limit. The worker ends this whole process instead.
        limit_s = setup.limit_s if is_asynchronous(handler) else None
        reply = self._reply if setup.has_requests else None
        work = Work(
            handler,
            setup.concurrency,
            limit_s,
            reply,
            (self._report_job_end, *arounds),
            on_start,
            on_failure=self._report_failure,
        )
        handlers = await running.create_handlers(self, work)
        with selectors.DefaultSelector() as selector:
            selector.register(self._connection, selectors.EVENT_READ)
            loop.add_reader(self._connection, self._read_from_worker, selector, handlers)
            handlers.start()
            self.send("ready", is_asynchronous(handler))
            await self._ended.wait()
            loop.remove_reader(self._connection)
        await handlers.finish(0.0)
        if handlers.failure is not None:
            raise handlers.failure

    # --- for handlers -----------------------------------------------------------------------------------

    @property
    def ahead_max(self) -> int:
        """0, because the worker sends no more messages than there are handlers."""
        return 0

    @property
    def has_ready(self) -> bool:
        return bool(self._ready)

    def take(self) -> Message[Any, Any] | None:
        while self._ready:
            message = self._ready.popleft()
            if message.may_begin:
                return message
            message.put_back()  # this process has stood still (rule Q2)
        return None

    async def wait(self) -> None:
        await self._waiters.wait()

    def wake_all(self) -> None:
        self._waiters.wake_all()

    def failed(self) -> None:
        self.is_over = True
        self._ended.set()

    @contextmanager
    def _report_job_end(self, message: Any) -> Iterator[None]:
        """The outermost hook around the handler: tells the worker that the handler has returned or raised."""
        message.lease.has_begun = True
        try:
            yield
        finally:
            self.end_job(message.lease.number)

    def end_job(self, number: int) -> None:
        """Tell the worker that no handler runs for this job any more."""
        del self._leases[number]
        self.send("ended", number, system.memory_bytes() if self._setup.tells_memory else 0)

    def _report_failure(self, message: Any, error: BaseException) -> None:
        self.send("failed", message.id, message.attempt, described(error))

    async def _reply(self, message: Any, result: object, error: BaseException | None) -> None:
        await asyncio.wrap_future(self.ask("reply", message.lease.number, *reply_of(result, error)))

    # --- the connection ---------------------------------------------------------------------------------

    def send(self, *items: object) -> None:
        """Send a message to the worker's process. May be called in any thread."""
        data = frame(*items)
        # A process that a handler has forked must not speak for this one.
        if forks.is_forked():
            return
        with self._sending, suppress(OSError):  # the worker has gone, which `_read_from_worker` notices
            self._connection.sendall(data)

    def ask(self, what: str, *items: object) -> Future[None]:
        """Send a request to the worker's process, from any thread. Return a future for the answer."""
        answer: Future[None] = Future()
        with self._sending:
            self._last_question += 1
            question = self._last_question
        self._questions[question] = answer
        self.send(what, question, *items)
        return answer

    def _read_from_worker(self, selector: selectors.BaseSelector, handlers: Handlers) -> None:
        # The socket is blocking, so check that there is data. After a SystemExit in a task, the loop calls
        # this twice for the same data, and the second `recv` would hang.
        if not selector.select(0):
            return
        try:
            data = self._connection.recv(READ_BYTES)
        except OSError:
            data = b""
        if not data:
            # With jobs still running, the worker has died. An ordinary exit would leave the processes behind
            # that those jobs have started.
            if self._leases:
                system.kill_own_family()
            self.failed()
        for what, *items in self._frames.add(data):
            if what == "job":
                self._add_job(*items)
            elif what == "cancel":
                self._cancel_job(handlers, *items)
            elif what == "ping":
                self.send("pong", *items)
            else:  # "answer"
                self._take_answer(*items)
        self._waiters.wake(len(self._ready))
        handlers.progress()

    def _take_answer(self, question: int, error: BaseException | None) -> None:
        answer = self._questions.pop(question)
        if not answer.set_running_or_notify_cancel():
            return  # the handler no longer waits
        if error is None:
            answer.set_result(None)
        else:
            answer.set_exception(error)

    def _cancel_job(self, handlers: Handlers, number: int) -> None:
        if (lease := self._leases.get(number)) is not None:
            lease.was_cancelled = True
            handlers.stop_cancelled()

    def _add_job(self, number: int, data: bytes) -> None:
        try:
            record, headers, attributes, lease_facts = _Unpickler(data, self._setup.main).load()
        except Exception as error:  # unpickling the program's own value may raise anything
            self.send("settle", number, "nack", None, reason_of(error))
            self.send("ended", number, 0)
            return
        message = tuple.__new__(_Message, (*record, headers or NO_HEADERS))
        vars(message).update(attributes)
        message.lease = self._leases[number] = _RemoteLease(self, number, lease_facts)
        self._ready.append(message)


def _ignore_stop_signal(_number: int, _frame: object) -> None:
    """Do nothing: a supervisor may signal all processes, but the worker ends this one after its jobs."""


def main(*from_parent: str) -> None:
    """Run jobs for the worker that has started this process. `from_parent`: what `_platform.system.Family`
    has appended to the command line.
    """
    signal.signal(system.TERMINATE, _ignore_stop_signal)
    signal.signal(signal.SIGINT, _ignore_stop_signal)
    with forks.guarded(), ExitStack() as stack:
        sockets = system.join_parent(*from_parent)
        for inherited in sockets:
            stack.enter_context(inherited)
            stack.enter_context(forks.private(inherited))
        connection = sockets[0]
        connection.setblocking(True)
        frames = Frames()
        first_messages: list[tuple[Any, ...]] = []
        # The worker's first message is the setup. It sends no other before this process is ready.
        while not first_messages:
            if not (data := connection.recv(READ_BYTES)):
                return
            first_messages += frames.add(data)
        setup: Setup = first_messages[0][0]
        sys.argv[:] = setup.main.pop("sys_argv")
        try:
            handler, arounds, on_start = _Unpickler(setup.functions, setup.main).load()
            if on_start is not None and running.may_block(handler, on_start):
                # Call it now, in the main thread, where it can install signal handlers. If it returns
                # something awaitable, the event loop awaits that later.
                on_start = partial(finished, on_start())
            run_to_end(partial(_Child(connection, frames, setup).run, handler, arounds, on_start))
        except BaseException:  # the worker logs or raises it
            connection.sendall(frame("unable", traceback.format_exc()))
            connection.close()  # Windows resets a connection that is left open, and drops what was sent
            os._exit(1)

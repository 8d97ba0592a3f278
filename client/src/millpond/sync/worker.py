"""The synchronous worker, which runs the asyncio worker's calls in the event loop's thread.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Generic, Self, TypeVar, Unpack

from millpond import worker as asyncio_worker
from millpond._core.worker.messages import Message
from millpond._runner.running import RunOptions
from millpond._runner.termination import on_sigterm
from millpond._runtime.loop_thread import LoopThread
from millpond.sync.closing import Closing
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import ClientClosed, ForkedClient

K = TypeVar("K")
V = TypeVar("V")


class Worker(Closing, Generic[K, V]):
    """A worker that receives messages from a work queue.

    Create one with `Client.worker`. It is thread-safe. Pass a handler to `Worker.run`, or receive messages
    with a `for` loop or `Worker.poll` and settle them yourself.

    With `fair`, a new key may wait one round for its turn, all due retries together get half of the
    deliveries, and very short jobs run more slowly. A priority that has not been served for 30 seconds is
    served next.

    If a worker dies, that counts as an attempt for up to `concurrency` of its messages per partition, even if
    they had not started.
    """

    def __init__(self, inner: asyncio_worker.Worker[K, V], thread: LoopThread) -> None:
        self._inner: asyncio_worker.Worker[K, V] = inner
        self._thread = thread
        thread.run(inner._opened)  # noqa: SLF001 - the equivalent of awaiting it

    def run(
        self,
        handler: Callable[[Message[K, V]], object],
        grace: Duration = 25.0,
        **options: Unpack[RunOptions],
    ) -> None:
        """Call `handler` with each message until the worker stops.

        A message is acknowledged when the handler returns, and fails if the handler raises any exception,
        including `SystemExit`, unless the handler has already settled it. Failures are logged with a
        traceback; repeats within ten seconds are only counted.

        SIGTERM, Ctrl-C and `Worker.close` all shut down gracefully: no new handlers start, messages that have
        not started return to the queue, and running handlers get `grace` seconds to finish. After SIGTERM,
        this call returns, and the program has ten seconds to exit before it is terminated.

        Args:
            handler: A function that takes a `Message`. A plain function runs in a thread. Each call starts
                with a copy of the caller's context variables. It may fork, but must not be a generator.
            grace: Seconds that running handlers get to finish at shutdown. Their messages are then released
                without counting as failures.
            run_in: `"process"` runs the handler in a process pool, while this process holds the leases.
                Exceeding the time limit then kills the pool process, and a crash counts as an attempt only
                for the message that caused it: if a process dies with several messages, each is rerun alone.
                The handler, `on_start` and `around` must be module-level functions, and values must be
                picklable.
            processes: The pool size, by default the worker's `concurrency`, which is divided among the
                processes.
            max_jobs: Replace a pool process after it has handled this many messages.
            max_memory: Replace a pool process if it uses more than this many bytes after handling a message.
            on_start: Called without arguments once in each process that runs the handler, before its first
                message. It never runs in a plain handler's thread. In a pool, it must finish within five
                minutes.
            around: Called with each message to get a context manager in which the handler runs. The context
                manager sees exceptions but cannot suppress them. It may be asynchronous if the handler is.
            log_jobs: Whether to log a line for each message to the `millpond.jobs` logger, at level INFO.

        Raises:
            InvalidConfig: An option is invalid, such as `processes`, `max_jobs` or `max_memory` without
                `run_in="process"`.
            OperationTimeout: More than `concurrency` plus 100 handlers are running past their time limit.

        Note:
            A plain handler runs in up to `concurrency` threads at a time. Ctrl-C interrupts this call, and
            exiting the worker's `with` block then waits for running handlers.

        Example:
            ```python
            def handle(message):
                print(message.value.decode())

            with client.worker("orders", group="billing", stop="end") as worker:
                worker.run(handle)
            ```

            ```text
            placed
            paid
            sent
            ```
        """
        self._run(lambda: self._inner.run(handler, grace, **options))

    def _run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        with on_sigterm(self._stop_taking_messages):
            self._thread.run(work)

    def _stop_taking_messages(self) -> None:
        with suppress(ClientClosed, ForkedClient):
            self._thread.call(self._inner._source.end)  # noqa: SLF001 - its asyncio counterpart

    @property
    def finished(self) -> bool:
        """Whether no more messages will arrive, because the worker is closed or has reached `stop="end"`."""
        return self._inner.finished

    def troubles(self) -> list[str]:
        """Return the problems that are blocking the worker, for use in health checks.

        You can call this from any thread, even while the client's event loop is blocked.

        Returns:
            A description of each problem, such as a handler that is still running past its time limit. The
            list is empty while the worker is receiving messages, or is connected and idle.
        """
        return self._inner.troubles()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message[K, V]:
        inner = self._inner
        message = self._thread.run(lambda: inner._source.next(inner._take))  # noqa: SLF001 - its asyncio counterpart
        if message is None:
            raise StopIteration
        return message

    def poll(
        self, max_messages: int | None = None, timeout: Duration = 1.0, *, min_records: int = 1
    ) -> list[Message[K, V]]:
        """Wait for messages and return those that are ready.

        You must settle each message yourself, for example with `Message.ack`. While the queue has a backlog,
        the call waits up to 0.1 seconds longer to fill the batch, within `timeout`.

        Args:
            max_messages: Maximum messages to return. None means 100, or `min_records` if that is larger.
            timeout: Seconds to wait for `min_records` messages.
            min_records: The number of messages to wait for. Other workers cannot receive those already
                collected.

        Returns:
            The messages. After a timeout, the list may be shorter than `min_records`, or empty. In an ordered
            queue, it has at most one message per key.

        Raises:
            ValueError: `min_records` is less than 1 or greater than `max_messages`.
            ClientClosed: The worker is closed.
        """
        return self._thread.run(lambda: self._inner.poll(max_messages, timeout, min_records=min_records))

    def close(self, timeout: Duration | None = None) -> None:
        """Stop receiving messages and shut down gracefully.

        Messages that have not started return to the queue, and running handlers get the `grace` period passed
        to `Worker.run`. The call then waits until all outcomes are durable. Messages that are still unsettled
        return to the queue without counting as failures.

        When called from a handler, it returns immediately, and the worker closes when `Worker.run` ends.

        Args:
            timeout: Maximum seconds to wait in total. None allows the full `grace` period, plus up to ten
                seconds for outcomes to become durable.
        """
        timeout = in_seconds(timeout)
        caller = threading.get_ident()
        self._end(lambda: self._inner._close(timeout, caller))  # noqa: SLF001 - its asyncio counterpart

"""Turns an app's `lifespan` and `around` hooks into context managers, and lets threads use `async` ones.

A hook may be a generator, return a context manager, or be a function that only runs first. Each may be
`async`.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from contextvars import Context, copy_context
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from millpond.tasks.app import App

T = TypeVar("T")

Manager = AbstractContextManager[Any] | AbstractAsyncContextManager[Any]


def manager_of(hook: Callable[..., Any], argument: object) -> Manager:
    """Call a hook, with the argument if it takes one, and return what it has made as a context manager."""
    made = hook(argument) if _takes_argument(hook) else hook()
    if inspect.isgenerator(made):
        return contextmanager(lambda: made)()
    if inspect.isasyncgen(made):
        return asynccontextmanager(lambda: made)()
    if isinstance(made, AbstractContextManager | AbstractAsyncContextManager):
        return made
    if inspect.isawaitable(made):
        return _after(made)
    return nullcontext()  # a plain function, which has run already


@lru_cache(maxsize=256)
def _takes_argument(hook: Callable[..., Any]) -> bool:
    return bool(inspect.signature(hook).parameters)


@asynccontextmanager
async def _after(work: Awaitable[object]) -> AsyncIterator[None]:
    await work
    yield


class LoopUser:
    """Lets synchronous code wait for coroutines on a loop that runs in another thread, or not at all."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in a copy of the caller's context, and return its result."""
        return self._wait(asyncio.run_coroutine_threadsafe(work, self.loop))

    def _wait(self, future: Future[T]) -> T:
        """Return a future's result. If the loop is not running, run it until then."""
        if not self.loop.is_running():
            waited = asyncio.wrap_future(future, loop=self.loop)
            if asyncio._get_running_loop() is None:  # noqa: SLF001 - documented, and raises nothing
                self.loop.run_until_complete(waited)
            else:  # a thread can run only one loop
                with ThreadPoolExecutor(1) as thread:
                    thread.submit(self.loop.run_until_complete, waited).result()
        return future.result()

    def synchronous(self, manager: Manager) -> AbstractContextManager[Any]:
        """Return a context manager that a `with` statement can enter."""
        if isinstance(manager, AbstractContextManager):
            return manager
        return self._held_open(manager)

    @contextmanager
    def _held_open(self, manager: AbstractAsyncContextManager[Any]) -> Iterator[None]:
        """Keep an asynchronous context manager open on the loop while a synchronous block runs.

        One asyncio task enters and leaves it, as cancel scopes need. The block sees the context variables
        that the manager has set, and the manager sees the block's exception.
        """
        entered: Future[Context | None] = Future()  # gets None if entering has failed
        left: Future[BaseException | None] = Future()  # gets the block's exception, or None

        async def hold() -> BaseException | None:
            try:
                async with manager:
                    entered.set_result(copy_context())
                    if (error := await asyncio.wrap_future(left)) is not None:
                        raise error
            except BaseException as error:  # the waiting thread raises it
                return error
            finally:
                if not entered.done():
                    entered.set_result(None)
            return None

        holding = asyncio.run_coroutine_threadsafe(hold(), self.loop)
        try:
            if (context := self._wait(entered)) is not None:
                for variable, value in context.items():
                    variable.set(value)
                yield
        except BaseException as error:  # the hook sees it, and it is raised below
            left.set_result(error)
        else:
            left.set_result(None)
        if (failure := self._wait(holding)) is not None:
            raise failure


def enter_lifespans(app: App, loop: LoopUser) -> ExitStack:
    """Begin the lifespans of an app from synchronous code. Closing the result ends them."""
    with ExitStack() as stack:
        for hook in app.lifespans:
            stack.enter_context(loop.synchronous(manager_of(hook, app)))
        return stack.pop_all()

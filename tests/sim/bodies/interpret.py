"""Runs a generated body, as a person would have written it.

Each branch keeps a *view*: what it has seen at each node. A step's function gets the view of its branch, as a
real one gets arguments that follow from earlier outcomes.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from uuid import uuid4

from millpond.tasks import JobFailed
from tests.sim.bodies.deploys import RENAMED
from tests.sim.bodies.generate import ERRORS, RETRY_SECONDS, TIMEOUT_SECONDS, VALUES, Node

WAIT_SECONDS = 10.0


def seen_of(error):
    """Return what a body can read of an exception."""
    if isinstance(error, BaseExceptionGroup):
        return sorted(str(seen_of(it)) for it in error.exceptions)
    if isinstance(error, JobFailed):
        return "JobFailed", error.message
    is_of_millpond = type(error).__name__ == "SignalTimeout" or "step" in str(error)
    details = (error.args, getattr(error, "owed", None), getattr(error, "filename", None))
    return type(error).__name__, "" if is_of_millpond else repr(details)


def is_cancellation(error):
    """Whether an exception is or has a JobCancelled, which the legacy SDK lacks."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_cancellation, error.exceptions))
    return type(error).__name__ == "JobCancelled"


@asynccontextmanager
async def limited_to(seconds):
    async with asyncio.timeout(seconds):
        yield


async def through_helper(work):
    return await work


def is_ready(task):
    return task.done()


class Interpreter:
    """One pass. In a plain function, its coroutines never suspend."""

    def __init__(self, job, outside, *, is_async):
        """`outside`: the effects and the other programs, which outlast a pass."""
        self.job = job
        self.outside = outside
        self.is_async = is_async
        self.deploy = outside.deploy
        self.body = outside.body
        self.timeouts = 0
        self.is_cancelled = False
        outside.open_sagas = set()
        outside.emitted.begin_pass()
        self._declare(self.deploy.places if self.deploy else (), "at the start")

    async def run(self, nodes, view, _argument=None):
        for node in nodes:
            self.outside.threads.switch()
            self.emit(f"before {node.name}")
            await self._changes_before(node, view)
            await self._send_before(node, view)
            self.outside.may_stall()
            await getattr(self, node.kind)(node, view)
            self.emit(f"after {node.name}")
        return view

    def _declare(self, places, where):
        if self.deploy is not None and hasattr(self.job, "patched"):
            for name in places:
                for names in self.deploy.declarations(name, where):
                    self.job.patched(**names)

    async def _changes_before(self, node, view):
        """Make the call that only this release has before a node."""
        self._declare([node.name], "in place")
        if self.deploy is not None:
            name, kind = f"added before {node.name}", self.deploy.added.get(node.name)
        else:
            name, kind = f"removed before {node.name}", self.outside.removed.get(node.name)
        if kind == "step":
            await self.call(Node(kind, name), view, ("step", "astep"), int)
        elif kind == "sleep":
            await self.call(Node(kind, name), view, ("sleep", "asleep"), 2.0)
        elif kind == "child":
            await self.call(Node(kind, name), view, ("call", "acall"), self.outside.child(1))

    async def _send_before(self, node, view):
        """A branch sends only after an outcome, since a crash before the first step repeats a send."""
        method = (self.body.sends or {}).get(node.name)
        # These blocks are in the view even if they have made no call.
        has_outcome = any(not name.startswith(("attempt ", "timeout ")) for name in view)
        if method is not None and has_outcome:
            await self.outside.send(node.name, method)

    def _name_of(self, node):
        return node.name + RENAMED * (self.deploy is not None and node.name in self.deploy.renamed)

    def emit(self, place):
        if self.outside.is_alive():
            self.outside.emitted.emit_outside_steps(self.job, place)

    def see(self, view, name, what):
        view[name] = repr(what)
        may_stop = self.deploy is not None and self.deploy.declares == "once stopped"
        if not may_stop:  # then only what reaches a function counts
            self.outside.note_seen(name, view[name])

    async def call(self, node, view, names, *args, options=None, **kwargs):
        """Make one call of `current()`, given the name of its plain form and that of its twin."""
        job = self.job.using(**options) if options else self.job
        try:
            result = getattr(job, names[self.is_async])(self._name_of(node), *args, **kwargs)
            result = await result if self.is_async else result
        except Exception as error:  # the body sees it, and it is raised again
            self.is_cancelled |= is_cancellation(error)
            self.see(view, node.name, seen_of(error))
            raise
        return result

    # --- steps and waits --------------------------------------------------------------------------------

    async def step(self, node, view, options=None, outcome=None):
        def returned():
            kind, index = node.choice
            if kind == "error":
                error = ERRORS[index]()
                raise error
            return VALUES[index]

        emit = self.outside.emitted.emitter_of(self.job, node.name)
        function = self.outside.function_of(
            node, dict(view), outcome or returned, emit, is_after_cancellation=self.is_cancelled
        )
        if self.deploy is not None and self.deploy.renames_functions and node.name in self.deploy.renamed:
            function.__qualname__ = self._name_of(node)
        elif not self.body.shares_functions:
            function.__qualname__ = node.name
        result = await self.call(node, view, ("step", "astep"), function, options=options)
        self.see(view, node.name, result)
        self.outside.emitted.note_return(node.name)

    async def retried(self, node, view):
        """Its service is down for a moment, or for good."""

        def outcome():
            if not node.choice or self.outside.seconds_since_first(node.name) < RETRY_SECONDS[0] / 2:
                raise ConnectionError("down")
            return "up"

        await self.step(node._replace(seconds=0, how="thread"), view, {"retries": RETRY_SECONDS}, outcome)

    async def limited(self, node, view):
        seconds = -2 * TIMEOUT_SECONDS if node.choice else node.seconds
        await self.step(
            node._replace(seconds=seconds, how="coroutine"), view, {"timeout": TIMEOUT_SECONDS}, int
        )

    async def sleep(self, node, view):
        self.outside.note_end(node.seconds)
        await self.call(node, view, ("sleep", "asleep"), node.seconds)

    async def _ask(self, node, view):
        if node.how == "asked":
            asking = node._replace(name=f"ask for {node.name}", seconds=0, how="thread")
            await self.step(asking, view, outcome=lambda: self.outside.answer_later(node))

    async def signal(self, node, view):
        await self._ask(node, view)
        self.see(view, node.name, await self.call(node, view, ("wait", "await_signal"), timeout=WAIT_SECONDS))

    async def message(self, node, view):
        await self._ask(node, view)
        names = "receive_message", "areceive_message"
        self.see(view, node.name, await self.call(node, view, names, channel=node.name, timeout=WAIT_SECONDS))

    async def children(self, node, view, **options):
        """Their order differs between passes, as that of a set does."""
        numbers = self.outside.shuffled(node.choice)
        calls = [self.outside.child(number) for number in numbers]
        results = await self.call(node, view, ("call_many", "acall_many"), calls, **options)
        pairs = zip(numbers, results, strict=True)
        self.see(
            view,
            node.name,
            sorted((at, seen_of(it) if isinstance(it, Exception) else it) for at, it in pairs),
        )

    async def collect(self, node, view):
        await self.children(node, view, errors="collect")

    async def late_child(self, node, view):
        call = self.outside.child(1, seconds=1000 if node.choice else 0)
        self.see(
            view, node.name, await self.call(node, view, ("call", "acall"), call, options={"timeout": 500})
        )

    # --- control ----------------------------------------------------------------------------------------

    async def attempt(self, node, view):
        try:
            await self.run(node.parts[0], view)
        except Exception as error:  # as the manual advises for undoing steps
            if is_cancellation(error):
                raise
            self.see(view, node.name, seen_of(error))
            await self.run(node.parts[1], view)
            if node.choice:
                raise
        else:
            self.see(view, node.name, "no error")

    async def beside(self, node, view):
        """The second part listens in the background, and nobody looks at its end."""
        listener = asyncio.create_task(self.run(node.parts[1], dict(view)))
        listener.add_done_callback(lambda it: it.cancelled() or it.exception())
        try:
            await self.run(node.parts[0], view)
        finally:
            listener.cancel()

    async def saga(self, node, view):
        """The second part undoes the first if the job is cancelled."""
        open_sagas = self.outside.open_sagas
        open_sagas.add(node.name)
        try:
            await self._run_or_undo(node, view)
        except (Exception, asyncio.CancelledError):  # the block is left, unless the pass has ended
            if self.outside.is_alive():
                open_sagas.discard(node.name)
            raise
        open_sagas.discard(node.name)

    async def _run_or_undo(self, node, view):
        try:
            await self.run(node.parts[0], view)
        except Exception as error:  # only a cancellation is undone, and all are raised again
            if not is_cancellation(error):
                raise
            self.see(view, node.name, "cancelled")
            undoing, cancellation = self.run(node.parts[1], view), error
            if node.how != "after the block":
                with self.job.undoing():
                    await (asyncio.create_task(undoing) if node.how else undoing)
                raise
        else:
            return
        with self.job.undoing():
            await undoing
        raise cancellation

    async def timeout(self, node, view):
        """What the block has seen before it was cancelled counts too."""
        self.timeouts += 1
        block = self._timeout(node, view)
        await (through_helper(block) if self._is_in_helper(node) else block)

    def _is_in_helper(self, node):
        return (node.name in self.body.in_helpers) != (self.deploy is not None)

    async def _timeout(self, node, view):
        if node.how == "timeout":
            async with (limited_to if self._is_in_helper(node) else asyncio.timeout)(node.seconds):
                await self.run(node.parts[0], view)
        elif node.how == "wait_for":
            await asyncio.wait_for(self.run(node.parts[0], view), node.seconds)
        else:
            await self._timeout_that_cancels_nothing(node, view)

    async def _timeout_that_cancels_nothing(self, node, view):
        """The block goes on beside a step that only runs if the block is late."""
        block = asyncio.create_task(self.run(node.parts[0], dict(view)))
        block.add_done_callback(lambda it: it.cancelled() or it.exception())
        expiries = 0
        while not await self._ends_in_time(node, block):
            expiries += 1
            if not node.how.startswith("poll"):
                break
        if block.done() and not block.cancelled() and not isinstance(block.exception(), Exception | None):
            await block  # the end of the pass has ended it, so no function can follow from the count
        self.see(view, node.name, expiries)
        if expiries:
            late = Node("step", f"{node.name} is late", seconds=1.0, choice=("value", 0), how="coroutine")
            await self.step(late, view)
        view.update(await block)

    async def _ends_in_time(self, node, block):
        if node.how.endswith("wait") or node.how == "look":
            return bool((await asyncio.wait([block], timeout=0 if node.how == "look" else node.seconds))[0])
        if node.how.endswith("sleep"):
            await asyncio.sleep(node.seconds)
            return is_ready(block) if self._is_in_helper(node) else block.done()
        if node.how == "rival":
            rival = asyncio.create_task(asyncio.sleep(node.seconds))
            done, _ = await asyncio.wait([block, rival], return_when=asyncio.FIRST_COMPLETED)
            rival.cancel()
            return block in done
        try:
            if node.how == "shield":
                await asyncio.wait_for(asyncio.shield(block), node.seconds)
            else:
                for completed in asyncio.as_completed([block], timeout=node.seconds):
                    await completed
        except Exception as error:  # that of the block is raised later
            return block.done() and not block.cancelled() and error is block.exception()
        return True

    async def pause(self, node, _view):
        """Work outside steps, such as closing a connection."""
        await asyncio.sleep(node.seconds)

    def _join(self, node, view, outcomes):
        for outcome in outcomes:
            view.update(outcome if isinstance(outcome, dict) else {})
        errors = [it for it in outcomes if isinstance(it, BaseException)]
        if suspension := next((it for it in errors if not isinstance(it, Exception)), None):
            raise suspension
        self.see(view, node.name, [seen_of(it) for it in errors])
        drops_cancellation = node.kind == "gather" and node.choice
        if not drops_cancellation and (cancellation := next(filter(is_cancellation, errors), None)):
            raise cancellation

    def _branches(self, node, view):
        return [self.run(part, dict(view), self._argument()) for part in node.parts]

    def _argument(self):
        return uuid4() if self.body.branches_vary else None

    async def gather(self, node, view):
        semaphore = asyncio.Semaphore(self.body.permits) if self.body.permits else nullcontext()

        async def branch(part, _argument):
            async with semaphore:
                return await self.run(part, dict(view))

        branches = [branch(part, self._argument()) for part in node.parts]
        self._join(node, view, await asyncio.gather(*branches, return_exceptions=True))

    async def first_error(self, node, view):
        """The other branches go on after an error."""
        self._join(node, view, await asyncio.gather(*self._branches(node, view)))

    async def group(self, node, view):
        """Before Python 3.13, a group that has failed can break an `asyncio.timeout` of its task."""
        block = self._group(node, view)
        await (asyncio.create_task(block) if self.timeouts else block)

    async def _group(self, node, view):
        with self.outside.rivalry():
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(branch) for branch in self._branches(node, view)]
        self._join(node, view, [task.result() for task in tasks])

    async def race(self, node, view):
        with self.outside.rivalry():
            tasks = [asyncio.create_task(branch) for branch in self._branches(node, view)]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in tasks:
                    task.cancel()
                    task.add_done_callback(lambda it: it.cancelled() or it.exception())
            if node.choice:  # many bodies forget this
                await asyncio.wait(tasks)
        winner = min(done, key=tasks.index)
        view.update(winner.result())
        self.see(view, node.name, tasks.index(winner))

    async def in_order(self, node, view):
        """Each branch notes its end in one list."""
        ends = []

        async def branch(index, part):
            try:
                own = await self.run(part, dict(view))
            except Exception as error:  # it only counts as an end
                if is_cancellation(error):
                    raise
                own = {}
            ends.append(index)
            return own

        with self.outside.rivalry():
            outcomes = await asyncio.gather(*(branch(*each) for each in enumerate(node.parts)))
        for own in outcomes:
            view.update(own)
        self.see(view, node.name, ends)

    async def threads(self, node, view):
        futures = self.outside.threads.run([partial(at_once, it) for it in self._branches(node, view)])
        self._join(node, view, [future.exception() or future.result() for future in futures])


def at_once(coroutine):
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it has suspended")

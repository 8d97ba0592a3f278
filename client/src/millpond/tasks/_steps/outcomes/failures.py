"""Decides when the failure of a step is final: once the body has caught it and continued (rule J11).

A failure is *held* at first. A later pass gets it too, but if the attempt ends with an error, the step runs
again. Before any new call, all failures that the body may have seen become final, since that call may undo
something because of them. In doubt a failure is final, which can cost a retry but never a wrong result.

A pool of threads continues with its *items* whatever has happened to one of them. So an item's first call
*spares* a failure that still lies in its pool, or one of the same function, and its later calls spare the
failures of all other items. The body's end decides about spared failures.

`results` notes each failure that it raises, and `call` makes failures final. `stepper` and `body` ask what
the exception that has ended the body means for the job.
"""

from __future__ import annotations

import inspect
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import pairwise
from typing import Final, NamedTuple

from millpond._jobs.history import Entry, final_of
from millpond._runner.variables import free_variables
from millpond.tasks._raised import BranchBlock, leaves_of, running_branch
from millpond.tasks._rules.passes import Pass
from millpond.tasks._steps.outcomes.errors import what_is_not_kept

WARNINGS_MAX: Final = 1000
"""How many warnings a process remembers, so that it gives each only once."""

_POOLS: Final = ("concurrent.futures.thread", "multiprocessing.pool")

_log: Final = logging.getLogger("millpond")


class _Raised(NamedTuple):
    """A held failure as the body has got it. `branch` is the asyncio task of its call, or None."""

    error: BaseException
    turn: int
    branch: object
    is_in_pool: bool
    """Whether it was raised in a thread other than the body's."""
    code: object
    item: object
    """The item of a pool in which it was raised, if any."""
    block: BranchBlock | None


class _InThread(threading.local):
    """The latest call of a thread."""

    item: object = None
    is_first_of_item = True


FindUnseen = Callable[[list[object]], Iterable[BaseException]]
"""Given the branches in which failures were raised, returns exceptions that no code has got yet."""


class Failures:
    """The failures that one pass has given to its body. It can be used in any thread."""

    def __init__(self, rules: Pass, task: str, body_thread: int) -> None:
        self._body_thread = body_thread
        self._spared: set[str] = set()
        """The held failures after which another thread has begun a call."""
        self._in_thread = _InThread()
        self._rules = rules
        self._task = task
        self._lock = threading.Lock()
        self._held: dict[str, _Raised] = {}
        """By the name of the step."""
        self._cancellations: dict[str, tuple[Entry, BranchBlock | None]] = {}
        """The calls that the body has cancelled, while that is not final. Until then, a cancellation is
        stored only for a function that has no other outcome.
        """
        self._final: list[BaseException] = []
        """The exceptions that another attempt would get too."""
        self._advice: dict[int, str] = {}
        """By the id of such an exception: what to do instead of a retry."""

    @property
    def has_open(self) -> bool:
        """Whether any failure or cancellation is not final yet."""
        return bool(self._held or self._cancellations)

    def note(self, entry: Entry, error: BaseException, branch: object, code: object) -> None:
        """Note that a call raises this exception. While a failure is held, later ones lose their local
        variables, since the first one usually ends the body.
        """
        if self._held:
            free_variables(error)
        with self._lock:
            if entry.state == "held":
                is_in_pool = self._is_in_pool(branch)
                item = self._in_thread.item
                block = running_branch.get()
                self._held[entry.name] = _Raised(error, entry.turn, branch, is_in_pool, code, item, block)
            else:
                self._final.append(error)

    def _is_in_pool(self, branch: object) -> bool:
        return branch is None and threading.get_ident() != self._body_thread

    def note_call_in_thread(self) -> object:
        """Note that a thread other than the body's begins a call, and return its item."""
        item = running_item()
        self._in_thread.is_first_of_item = item is None or item is not self._in_thread.item
        self._in_thread.item = item
        return item

    def spare_in_pools(self, code: object) -> list[BaseException]:
        """For a new call in a thread, under the lock of `bind`: return the failures that it leaves held."""
        if not self._is_in_pool(None):
            return []
        handled = sys.exception()
        seen = set() if handled is None else _with_causes([handled])
        thread = self._in_thread

        def is_spared(raised: _Raised) -> bool:
            if not raised.is_in_pool or id(raised.error) in seen:
                return False
            if not thread.is_first_of_item and raised.item is not thread.item:
                return True
            return _lies_in_pool(raised.error) or (code is not None and raised.code is code)

        names = [name for name, raised in self._held.items() if is_spared(raised)]
        self._spared.update(names)
        return [self._held[name].error for name in names]

    def bind_caught_in_threads(self, error: BaseException | None) -> None:
        """At the body's end, by `error`: make those spared failures final that the program has caught."""
        if not self._spared:
            return
        leaving = set() if error is None else _with_causes([error])
        held = ((name, it.error) for name, it in list(self._held.items()) if name in self._spared)
        self.bind(
            [name for name, it in held if id(it) not in leaving and not _lies_in_pool(it)], lambda _: ()
        )

    def note_cancellation(self, entry: Entry) -> None:
        """Note that the body has cancelled a call."""
        with self._lock:
            self._cancellations[entry.name] = entry, running_branch.get()

    def errors(self) -> list[BaseException]:
        """Return all exceptions that the body has got."""
        with self._lock:
            return [*(raised.error for raised in self._held.values()), *self._final]

    def held_names(self) -> list[str]:
        """Return the steps whose held failures the calling branch may have seen."""
        if not self._held:
            return []
        held = list(self._held.items())
        return [name for name, raised in held if _is_visible(raised.block)]

    def has_held_in(self, block: BranchBlock | None) -> bool:
        """Whether a step in this block has a held failure."""
        return any(raised.block is block for raised in list(self._held.values()))

    def bind(self, names: Iterable[str], find_unseen: FindUnseen) -> None:
        """Make the failures of these steps final, except those that no code has got. All cancellations become
        final too, unless their block of `as_one_branch` still hides them.
        """
        with self._lock:
            held = {name: self._held[name] for name in names if name in self._held}
            unseen: set[int] = set()
            if held or any(block and block.error for _, block in self._cancellations.values()):
                unseen = _with_causes(find_unseen([raised.branch for raised in held.values()]))

            def is_seen(error: BaseException | None) -> bool:
                return error is None or id(leaves_of(error)[0]) not in unseen

            def shows(block: BranchBlock | None) -> bool:
                return block is None or (_is_visible(block) and is_seen(block.error))

            final = {name for name, raised in held.items() if is_seen(raised.error) and shows(raised.block)}
            # An earlier failure may have caused a cancellation. A later pass can repeat the cancellation only
            # if it repeats that failure too.
            cancelled = [entry for entry, block in self._cancellations.values() if shows(block)]
            latest = max((entry.turn for entry in cancelled), default=0)
            final |= {name for name, raised in self._held.items() if raised.turn < latest}

            caught = [self._held.pop(name).error for name in final]
            self._final += caught
            for name in final:
                self._warn_of_losses(name)
            self._rules.bind(sorted(final))
            for entry in cancelled:
                self._rules.add(final_of(entry))
                del self._cancellations[entry.name]
        if caught:
            free_variables(*caught)

    def _warn_of_losses(self, name: str) -> None:
        """Warn if later passes cannot get all parts of a step's exception."""
        entry = self._rules.failures.get(name)
        if entry is None or entry.error is None:
            return
        if lost := what_is_not_kept(entry.error):
            _warn_once(self._task, entry.error.type, lost)

    def has_ended_body(self, error: BaseException) -> bool:
        """Whether the exception that has left the body is the failure of a step, or has one as a member or
        cause.
        """
        errors = [*(raised.error for raised in self._held.values()), *self._final]
        known = {id(leaf) for leaf in _leaves(errors)}
        return not known.isdisjoint(_with_causes([error]))

    def is_final(self, error: BaseException) -> bool:
        """Whether another attempt would end with this exception too."""
        final = {id(leaf) for leaf in _leaves(self._final)}
        return all(id(leaf) in final or self.advice_for(leaf) for leaf in leaves_of(error))

    def fails_at_once(self, error: BaseException, advice: str = "") -> None:
        """Note that another attempt would get this exception too, although a retry by hand may not. With
        `advice`, that also applies to exceptions that are raised `from` it.
        """
        with self._lock:
            self._final.append(error)
            self._advice[id(error)] = advice

    def advice_for(self, error: BaseException) -> str:
        """Return what to add to the message of a final exception that has ended the body, if anything."""
        causes = _with_causes([error])
        if any(id(raised.error) in causes for raised in self._held.values()):  # a retry runs that step again
            return ""
        return next((advice for cause, advice in self._advice.items() if advice and cause in causes), "")


def _is_visible(block: BranchBlock | None) -> bool:
    return block is None or not block.hides_failures()


def running_item() -> object:
    """Return what stands for the item of a pool that this thread runs: the frame of its function."""
    frames = [frame for frame, _ in traceback.walk_stack(inspect.currentframe())]
    return next(
        (frame for frame, caller in pairwise(frames) if caller.f_globals.get("__name__") in _POOLS), None
    )


def _lies_in_pool(error: BaseException) -> bool:
    """Whether a pool was the last to catch an exception. A traceback begins where that has happened."""
    trace = error.__traceback__
    return trace is not None and trace.tb_frame.f_globals.get("__name__") in _POOLS


def _leaves(errors: Iterable[BaseException]) -> Iterator[BaseException]:
    return (leaf for error in errors for leaf in leaves_of(error))


def _with_causes(errors: Iterable[BaseException]) -> set[int]:
    """Return the ids of exceptions, of the members of their groups, and of their causes."""
    ids: set[int] = set()
    to_visit = list(errors)
    while to_visit:
        for error in leaves_of(to_visit.pop()):
            if id(error) not in ids and error.__cause__ is not None:
                to_visit.append(error.__cause__)
            ids.add(id(error))
    return ids


@lru_cache(maxsize=WARNINGS_MAX)
def _warn_once(task: str, kind: str, lost: str) -> None:
    template = (
        "task %s has caught the %s of a step. Later passes %s, and a job that needs that stops. "
        "Read it in the step's function, and raise an exception of your own"
    )
    _log.warning(template, task, kind, lost)

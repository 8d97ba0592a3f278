"""Keeps a pass on the path that earlier passes have stored (rule J11).

A renamed step cannot be told from an added one. So a new call must wait for each stored call that was first
made after its branch's latest outcome. If that call never comes, the job waits for another release, unless
`current().patched` has declared the change.

A stored call from before that outcome is behind the branch, and was removed or skipped. It only stops a new
step with the same function, which may have been renamed and moved.
"""

from __future__ import annotations

import math
import zlib
from collections import defaultdict
from collections.abc import Container, Iterator
from contextvars import ContextVar
from functools import partial
from itertools import takewhile
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from millpond._jobs.history import RUN_MARKER, Entry, JobHistory

if TYPE_CHECKING:
    from millpond.tasks._rules.passes import Pass

NO_FUNCTION: Final = 1
"""The `Entry.callee` of a wait."""

_position: Final[ContextVar[tuple[object, object, int]]] = ContextVar("millpond_position")
"""The mark of a pass, the item of a thread pool or None, and the turn of this branch's latest outcome."""


class Path:
    """The stored calls that one pass has not reached, and the changes that its body has declared."""

    def __init__(self, rules: Pass) -> None:
        self._rules = rules
        self._mark = object()
        self._former: defaultdict[str, set[str]] = defaultdict(set)
        """For each declared name: its former names, and the empty string if it was added."""
        self._removed: set[str] = set()
        self._kept: set[str] = set()
        """The steps whose stored outcomes the body accepts without their stored changes."""
        self._patterns: set[str] = set()
        """The declared names that end with `*`."""
        self._unreached: defaultdict[int | None, list[Entry]] | None = None
        """Stacks with the latest call on top: all calls under None, those of the body's own branch under 0,
        and the same by their `callee`.
        """
        self.latest_turn = 0
        """The turn of the outcome that any branch has got last."""
        self.held_calls = 0
        """How many new calls wait for stored ones."""
        self.delayed_branches: set[int] = set()
        """The marks of the branches that have made an added call, and so may repeat their sends late."""
        self._taken: set[str] = set()
        """The removed calls whose expiries need no further repeat."""
        self._has_new_removal = False

    # --- declared changes -------------------------------------------------------------------------------

    def declare(self, old: str, new: str) -> None:
        """Note that a step was renamed, added (without `old`) or removed (without `new`). If both names
        are the same, the body does not need the step's `Entry.changes`.
        """
        if old == new:
            self._kept.add(old)
        elif new:
            self._former[new].add(old)
        else:
            self._removed.add(old)
            self._has_new_removal = True
            self._rules.output.is_removed = self._is_removed
        if (new or old).endswith("*"):
            self._patterns.add(new or old)

    def _declared_as(self, name: str) -> list[str]:
        return [name, *(pattern for pattern in list(self._patterns) if name.startswith(pattern[:-1]))]

    def _former_names(self, name: str) -> Iterator[str]:
        for declared in self._declared_as(name) if self._former else ():
            for old in sorted(self._former.get(declared, ())):
                yield old[:-1] + name[len(declared) - 1 :] if old.endswith("*") else old

    def stored_name(self, name: str) -> str:
        """Return the name under which this job has a step that may have been renamed."""
        history = self._rules.history
        if not (self._former and isinstance(name, str)):
            return name
        former = list(self._former_names(name))
        if (old := next((it for it in former if it in history.steps), None)) is not None:
            both = history.steps.get(name)
            if both is not None and both.cancellation is None:
                return name
            if both is not None:  # a release without the declaration was cancelled before the step began
                self.declare(name, "")
                if old in history.expiries:  # both names have the expiry of the same timer
                    self._taken.add(name)
            return old
        if name in history.steps:
            return name
        return next((it for it in former if it in history.expiries or it in history.signals), name)

    def keep_step_id(self, name: str) -> None:
        """Before a renamed step first runs: note the name from which it has its id (rule J25). That is its
        former name if an interrupted pass may have begun it under that one.
        """
        rules = self._rules
        former = [it for it in self._former_names(name) if it] if self._former else []
        if not former or rules.noted_name(name):
            return
        # An added wait may have ended the pass that followed the interruption.
        may_be_interrupted = rules.notes_renames and (rules.may_follow_interruption or self._has_additions)
        first_name = name
        if name not in rules.history.steps:
            noted = next(filter(None, map(rules.noted_name, former)), "")
            first_name = noted or (former[0] if may_be_interrupted else name)
        rules.note_name(name, first_name)

    def is_added(self, name: str) -> bool:
        return bool(self._former) and "" in self._former_names(name)

    @property
    def _has_additions(self) -> bool:
        return any("" in names for names in list(self._former.values()))

    @property
    def has_removals(self) -> bool:
        return bool(self._removed)

    def _is_removed(self, name: str) -> bool:
        return not self._removed.isdisjoint(self._declared_as(name))

    def _is_renamed(self, name: str) -> bool:
        former = (old for names in list(self._former.values()) for old in names)
        return any(name == old or (old.endswith("*") and name.startswith(old[:-1])) for old in former)

    def undeclared_changes(self) -> list[str]:
        """Return the steps with stored changes on which the body may depend."""
        return [
            name
            for name in self._rules.history.changing_steps()
            if self._kept.isdisjoint(self._declared_as(name)) and not self._is_removed(name)
        ]

    def take_removed(self) -> list[Entry]:
        """Return the stored calls that are declared as removed, if there is a new declaration."""
        if not self._has_new_removal:
            return []
        self._has_new_removal = False
        return [entry for entry in list(self._rules.history.steps.values()) if self._is_removed(entry.name)]

    def take_removed_expiries(self, turn: float) -> list[str]:
        """Return each removed call once, if a timer has expired beside it before this turn."""
        names = [
            name
            for name, expiries in (list(self._rules.history.expiries.items()) if self._removed else ())
            if name not in self._taken and self._is_removed(name) and expiries[0].after < turn
        ]
        if names and self._has_additions:  # an added call may still hold back the branch that sets the timer
            history = self._rules.history
            unreached = (it.turn for it in list(history.steps.values()) if not self._is_settled(it.name))
            first_turn = min(filter(None, unreached), default=math.inf)
            names = [name for name in names if history.expiries[name][0].after < first_turn]
        self._taken.update(names)
        return names

    # --- positions --------------------------------------------------------------------------------------

    def position(self, item: object) -> int:
        """Return the turn of the calling branch's latest outcome. A new branch inherits that of its parent,
        but the `item` of a thread pool inherits nothing from the thread's previous item.
        """
        mark, of_item, turn = _position.get((None, None, 0))
        return turn if mark is self._mark and of_item in (None, item) else 0

    def note_outcome(self, outcome: Entry, item: object) -> None:
        """Move the calling branch on. An added step has a late turn at an early place, so it does not."""
        if outcome.turn and not self.is_added(outcome.name):
            self.latest_turn = outcome.turn
            _position.set((self._mark, item, outcome.turn))

    def former_positions(
        self, position: int, marks: tuple[int, ...], foreign: Container[str] = ()
    ) -> list[int]:
        """Return the further positions that a branch had here, after calls that are declared as removed.
        `foreign`: calls that are known to be those of other branches.
        """
        stored = list(self._rules.history.steps.values()) if self._removed else []
        own = (it for it in stored if it.marks == marks[: len(it.marks)] and it.name not in foreign)
        later = (it for it in own if it.turn > position)
        # Neither a cancelled call nor an added one has moved the branch on.
        moves = (it for it in later if it.cancellation is None and not self.is_added(it.name))
        in_order = sorted(moves, key=attrgetter("turn"))
        return [entry.turn for entry in takewhile(lambda it: self._is_removed(it.name), in_order)]

    def uncalled_turns(self, position: int) -> list[int]:
        """Return the turns after `position` whose calls this pass has not made, removed or not."""
        stored = list(self._rules.history.steps.values())
        return [it.turn for it in stored if it.turn > position and it.name not in self._rules.called]

    @property
    def is_past_stored(self) -> bool:
        """Whether the pass is known to have reached all stored calls, so that no new call can skip one."""
        return self._unreached is not None and not self._unreached.get(None)

    def skipped(self, position: int) -> Entry | None:
        """Return an unreached call that was first made after the turn `position`."""
        return self._last_unreached(None, position)

    def skipped_by_body(self, position: int, callee: int) -> Entry | None:
        """Return a call of the body's own branch that rules out a new call of that branch."""
        moved = None if callee == NO_FUNCTION else self._last_unreached(callee, 0)
        return moved or self._last_unreached(0, position)

    def ahead(self, position: int) -> list[Entry]:
        """Return all unreached calls that were first made after the turn `position`."""
        stored = list(self._rules.history.steps.values())
        return [entry for entry in stored if position <= entry.after and not self._is_settled(entry.name)]

    def _last_unreached(self, key: int | None, position: int) -> Entry | None:
        if self._unreached is None:
            stacks = defaultdict[int | None, list[Entry]](list)
            for entry in sorted(self._rules.history.steps.values(), key=attrgetter("after")):
                for each in (None, 0, entry.callee) if entry.callee else (None,):
                    stacks[each].append(entry)
            self._unreached = stacks
        stack = self._unreached.get(key, [])
        while stack and self._is_settled(stack[-1].name):
            stack.pop()
        return stack[-1] if stack and stack[-1].after >= position else None

    def _is_settled(self, name: str) -> bool:
        return name in self._rules.called or self._is_removed(name)

    def has_left(self, expired: Entry) -> bool:
        """Whether the body has left out a call that an earlier pass made after this expiry."""
        later = {name for name, entry in self._rules.history.steps.items() if entry.turn > expired.after}
        if expired.expiry is not None and not self._is_renamed(expired.expiry.next_step):
            later.add(expired.expiry.next_step)  # which may never have been stored
        return not all(map(self._is_settled, later))

    def is_at_removed_refusal(self) -> bool:
        """Whether a removed call has raised JobCancelled, and all unreached calls have followed from that."""
        stored = list(self._rules.history.steps.values()) if self._removed else []
        first = min((it.after for it in stored if not self._is_settled(it.name)), default=0)
        return any(
            it.error is not None and it.error.type == "JobCancelled" and it.turn <= first
            for it in stored
            if self._is_removed(it.name)
        )

    def why_stopped(self, name: str, skipped: Entry, position: int) -> str:
        """Say why a new step must not begin, and how to declare the change."""
        ahead = [] if skipped.after < position else self.ahead(position)
        first = min(ahead, key=attrgetter("after"), default=skipped).name
        old, new = (RUN_MARKER.sub("*", each) for each in (first, name))
        what = "an agent's prompt and deps" if new != name else "whatever decides the body's path"
        return (
            f"its step {name!r} is new, but the replay has not reached the stored step {first!r}. "
            f"If the code has changed, first call current().patched(old={old!r}, new={new!r}) for a renamed "
            f"step, patched(new={new!r}) for an added one, or patched(old={old!r}) for a removed one. "
            f"Otherwise, compute {what} in a step, and sort sets before looping over them"
        )


def callee_of(function: object) -> int:
    """Return the `Entry.callee` for a step's function."""
    while isinstance(function, partial):
        function = function.func
    name = str(getattr(function, "__qualname__", type(function).__qualname__))
    if name.endswith("<lambda>") and (code := getattr(function, "__code__", None)):
        name += repr((code.co_names, code.co_freevars, code.co_consts))
    return callee_named(name)


def callee_named(name: str) -> int:
    return NO_FUNCTION + 1 + zlib.crc32(name.encode(errors="replace")) % 1_000_000


def left_call(history: JobHistory, called: Container[str], failure: Entry) -> str | None:
    """Return a call that an earlier pass made right after a failure, if this pass has made none of those."""
    calls = (entry for entry in history.steps.values() if entry.state != "tried")
    following = [entry.name for entry in calls if entry.after == failure.turn]
    has_followed = not following or any(name in called for name in following)
    return None if has_followed else following[0]

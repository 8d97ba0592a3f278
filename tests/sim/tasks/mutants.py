"""Planted bugs: the product's code with one thing wrong, and the invariant that each has to break."""

from __future__ import annotations

import inspect
import textwrap
from contextlib import contextmanager
from typing import NamedTuple

from millpond._core.tasks import attempts, schedules, schemas, ticks
from millpond._core.tasks.guards import Guards
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.journal import Journal
from millpond._core.tasks.passes import Pass
from millpond.tasks import Task
from tests.sim.tasks import judge, steps, troubles


class Mutant(NamedTuple):
    invariant: str
    function: object
    right: str
    wrong: str

    def planted(self):
        source, made = textwrap.dedent(inspect.getsource(self.function)), {}
        assert source.count(self.right) == 1, f"{self.function.__qualname__} has changed"
        exec(source.replace(self.right, self.wrong), self.function.__globals__, made)
        return _code_replaced(self.function, made[self.function.__name__].__code__)


@contextmanager
def _code_replaced(function, code):
    usual, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = usual


MUTANTS = {
    "a dead caller is never given up": Mutant(
        judge.ENDS, Guards._check, "await self._give_up(record)", "False"
    ),
    "an ending overwrites a final state": Mutant(judge.ONE_END, Jobs.change, "status.is_final or ", ""),
    "a stored id is not looked for in the queues": Mutant(
        judge.ONE_END, Jobs._own, "and is_named", "and False"
    ),
    "a renamed task has another limit": Mutant(judge.LIMITS, Task.slot_of, "self.name)[0]", "self.name)[-1]"),
    "a claim does not need its key": Mutant(judge.UNIQUE, Jobs.claim, "if has_key", "if True"),
    "a lost lease ends its job": Mutant(judge.UNIQUE, attempts._is_overtaken, "return ", "return False and "),
    "a continuation is sent again": Mutant(
        judge.THEN, Jobs._continue, 'status.phase != "held"', "status.is_final"
    ),
    "no run is made up": Mutant(judge.RUNS, ticks.make_up, "in runs:", "in ():"),
    "a forsaken errand stays": Mutant(judge.REMOVED, schedules.run_schedule, "if not is_named:", "if False:"),
    "only the newest release's types count": Mutant(
        judge.TYPES, schemas.with_earlier_schemas, "task.schemas + others", "task.schemas"
    ),
    "an outdated edit runs": Mutant(judge.EDITS, Jobs.enqueue_edit, ".outdates(order)", " is None"),
    "a stored start is overlooked": Mutant(
        judge.ONE_ATTEMPT, attempts.Attempts._has_never_begun, "status.holder is not None or ", ""
    ),
    "a job that never began is lost": Mutant(
        judge.NOT_LOST, attempts.Attempts._begun, "and lost", "and False"
    ),
}
STEP_MUTANTS = {
    "a job is suspended without a last look": Mutant(
        steps.ENDS, Jobs.suspend, "for slot, _ in slots", "for slot, _ in ()"
    ),
    "a job that runs is not told of a signal": Mutant(
        steps.ENDS, Jobs.wake, "(await self.write(status, version)).status == status", "True"
    ),
    "a job that runs is woken": Mutant(steps.OVERLAP, Jobs.wake, "status.is_suspended", "status.call.pause"),
    "a successor takes no slot": Mutant(steps.ONCE, Pass._take_over, "if self.needs_fence", "if False"),
    "a successor stores at once": Mutant(steps.ONCE, Pass._until_alone, "> 0", "> 10**12"),
    "a paused worker goes on without a look": Mutant(steps.ONCE, Pass.fence, "> self._fresh_ms", "> 10**12"),
    "a signal overrides its timeout": Mutant(
        steps.SIGNALS, Journal.takes, ' and (known is None or known.state != "timed_out")', ""
    ),
}
TROUBLE_MUTANTS = {
    "a job is taken to know every signal": Mutant(troubles.WOKEN, Jobs.wake, ">= slots", ">= 0"),
    "no worker completes a cancellation": Mutant(
        troubles.CANCELS, Jobs.handle_wake, "await self._withdraw(status.call, known)", "pass"
    ),
    "children outlive a cancelled job": Mutant(
        troubles.ORPHANS, Jobs._close_journal, '== "cancelled"', "is None"
    ),
}

"""Takes one call of a step from its start until the body has its outcome (rule J11).

The logic is written once, as coroutines of `StepCall`. What differs between a thread and an asyncio task is
behind `Branch`. In a thread, the methods of the `Branch` block and never suspend, so no event loop is needed
there.

Invariants:

- An outcome is stored before anything that depends on it runs.
- The body gets outcomes in the order of their turns, in every pass.
- A cancellation is an outcome too. It reaches the body only after the step's function has ended.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple, NoReturn, Protocol, TypeAlias, TypeVar

from msgspec import Raw
from msgspec.structs import replace

from millpond._jobs.call import NULL, encode
from millpond._jobs.history import Cancellation, Entry, Kind, Raised, result_of
from millpond._jobs.sizes import too_large
from millpond._runner.variables import free_variables
from millpond._serde.typed_json import Json
from millpond.tasks._databases import open_transaction
from millpond.tasks._raised import JobCancelled, RunningStep, Snooze
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.running_steps import RunningFunction
from millpond.tasks._steps.outcomes.errors import can_be_revived, stored_error, without_parts
from millpond.tasks._steps.replay.in_tests import can_unwind, is_replay_due
from millpond.tasks._steps.replay.lineage import marks_of
from millpond.tasks._steps.replay.paths import NO_FUNCTION
from millpond.tasks._steps.sql_transactions import BodyTransactions
from millpond.tasks._steps.stepper import BRANCH_SECONDS, REPLAY, Stepper, Stop, unrunnable
from millpond.tasks._values.classes import Unstorable
from millpond.tasks._values.shape import StoredValue
from millpond.tasks._values.storing import lost_value, stored_value

T = TypeVar("T")

Rule: TypeAlias = Callable[[Jobs], Awaitable[Entry | None]]
"""Checks a wait. Returns how the wait has ended, or None if it continues."""

CATCH_UP_POLL_SECONDS: Final = 0.02
UNRUNNABLE_SHARE: Final = 0.1
"""A new call waits for busy branches for BRANCH_SECONDS, plus this share of the time for which its job has
been unrunnable. So a job whose branches are only slow continues in a later pass.
"""


Others: TypeAlias = Literal["idle", "at locks", "busy"]
"""What the other branches do outside steps."""


class _NotCancelled(Exception):
    """Nothing cancels a call this time, and no pass has continued past its cancellation. So it runs again."""


class Ran(NamedTuple):
    """How one try of a step's function has ended."""

    result: object = None
    error: BaseException | None = None


class Function(NamedTuple):
    """The function of a step, with its arguments and its options."""

    run: partial[Any]
    is_coroutine: bool
    converter: Json[Any] | None
    """For the function's return annotation. None if it has none that JSON can follow."""
    waits: tuple[float, ...]
    """The seconds before each further try."""
    timeout_s: float | None
    is_lasting: Callable[[BaseException], bool]
    """Whether an exception is not worth another try."""


class Outcome(NamedTuple):
    """What a call gives to the body. `error` is the exception itself, if this pass has raised it."""

    entry: Entry
    error: BaseException | None = None


class Branch(Protocol):
    """The thread or the asyncio task in which one call is made. `threads` and `coroutines` implement it.

    If the task is cancelled during work that must not be cut off, the branch *keeps* the cancellation, and
    `raise_cancellation` raises it later.
    """

    @property
    def task(self) -> object:
        """The asyncio task, or None."""

    @property
    def item(self) -> object:
        """The item of a thread pool that makes the call, or None."""

    @property
    def is_body(self) -> bool:
        """Whether this is the body's own thread or asyncio task."""

    def in_line(self) -> AbstractAsyncContextManager[object]:
        """Surround the wait for stored calls, and count the call as held. One of many asyncio tasks polls."""

    async def pause_for_others(self, skipped: Entry, quiet_s: float) -> Others:
        """Wait briefly, and say whether another branch may still make the `skipped` call."""

    def marks_at_locks(self) -> set[int]:
        """Return the `lineage` marks of the branches that wait at a lock or a queue."""

    def running_marks(self) -> set[int]:
        """Return the `lineage` marks of the branches that have not ended."""

    def offset_ms(self) -> int:
        """Return how long ago the pass made its first call on this event loop; 0 in a thread."""

    async def ask(self, work: Callable[[Jobs], Awaitable[T]]) -> T:
        """Run a rule to its end. A cancellation meanwhile is kept for `raise_cancellation`."""

    async def run(self, function: Function, step: RunningStep) -> Ran:
        """Run one try of a function. A plain function runs to its end, as a rule does in `ask`. A coroutine
        gets a cancellation itself.
        """

    @property
    def is_cancelled(self) -> bool:
        """Whether a cancellation is kept."""

    def raise_cancellation(self) -> None:
        """Raise the cancellation that was kept, if any."""

    def is_cancellation(self, error: BaseException) -> bool:
        """Whether an exception is the cancellation of an asyncio task."""

    async def let_failures_spread(self) -> None:
        """Give the failure of another branch time to end the body. Only after that does a new call show that
        the body has continued past the failure.
        """

    def unseen_errors(self, code: object, branches: list[object], /) -> Iterable[BaseException]:
        """Return the exceptions that lie in ended branches, and that the program has not got.
        `code` is that of the new call.
        """

    async def deliver(self, turn: int, *, overlaps: bool) -> None:
        """Wait until the body has had all outcomes before this turn, and note that it gets this one.
        `overlaps`: another call was under way beside this one.
        """

    def new_turn(self, at_ms: int, *, overlaps: bool) -> AbstractAsyncContextManager[int]:
        """For a wait that has ended at `at_ms`: claim a turn, wait for it, and yield it. Later outcomes wait
        until the block ends.
        """

    async def until_maybe_over(self, name: str) -> None:
        """Wait until a wait may be over. Raises Suspended if the pass ends first."""

    async def give_way(self) -> None:
        """End the pass when the other branches have finished their functions. Raises Suspended."""

    def begin_call(self, name: str) -> None:
        """Until `end_call`, let the pass notice when a timeout of the event loop around the call expires."""

    def end_call(self) -> None: ...

    async def repeat_timeouts(self, name: str) -> None:
        """Let the timeouts around a step expire again in their turns, if they have in an earlier pass."""

    async def settle_timeouts(self) -> None:
        """Before a new step: wait until the stored expiries are repeated."""

    async def keep_expiries(self, name: str) -> None:
        """Let the next write store the new expiries, since the body continues past them to this step."""

    async def describe_cancellation(self) -> Cancellation:
        """Describe the cancellation that has just reached this task."""

    async def turn_of_cancellation(self, turn: int) -> None:
        """Wait for a turn, although the task is cancelled."""

    async def repeat_cancellation(self, entry: Entry) -> None:
        """Raise CancelledError as an earlier pass did. Returns normally if nothing cancels the task this
        time.
        """


class StepCall:
    """One call of a step by the body. Its coroutines raise Suspended, and CancelledError."""

    def __init__(self, job: object, stepper: Stepper, branch: Branch, name: str, kind: Kind) -> None:
        self.name = stepper.path.stored_name(name)
        self.stepper = stepper
        self.branch = branch
        self.callee = NO_FUNCTION
        """Its `Entry.callee`, if the body's own branch makes it."""
        self.marks = () if branch.is_body else marks_of()
        """The `lineage` of its branch."""
        self.follows_refusal = stepper.has_refused and stepper.undoing.is_known_to(branch)
        """Whether the branch may have got JobCancelled before this call."""
        self.code: object = None
        """The code object of the step's function, if the call is made in a thread."""
        self._job = job
        self.kind: Kind = kind
        self._rules = stepper.rules
        handled = sys.exception()
        self.handled = None if handled is stepper.environment.outer_error else handled
        """The exception in whose `except` block the body makes this call, if any."""
        self._after = 0
        """The latest turn that the body had got when it first made this call."""
        self._latest_turn = stepper.path.latest_turn
        self._started_ms = stepper.now_ms()
        self._turn = 0
        """The turn that this call has claimed, or 0. It is given up at the call's end unless it was
        delivered.
        """
        self._unseen_result: StoredValue | None = None
        """What a function has returned after its call was cancelled."""
        self._began_beside_another = stepper.activity.open > 0
        self._number = stepper.activity.begun + 1
        """How many calls of the pass have begun, including this one."""
        self._offset_ms = branch.offset_ms() if self._began_beside_another else 0

    @property
    def _overlaps(self) -> bool:
        """Whether another call has been under way at any time during this one."""
        return self._began_beside_another or self.stepper.activity.begun != self._number

    def __enter__(self) -> None:
        self.branch.begin_call(self.name)
        self.stepper.activity.begin_call()

    def __exit__(self, *_error: object) -> None:
        self.branch.end_call()
        self.stepper.activity.end_call()

    async def outcome(
        self, anew: Callable[[Entry | None], Awaitable[Outcome]], check: Callable[[], None] | None = None
    ) -> Outcome:
        """Return the step's stored outcome, or else a new one.

        anew: gets the new outcome. It is given the stored start of the step's wait, if there is one.
        check: compares the call with the history, once that is loaded.
        """
        stepper = self.stepper
        branch = self.branch
        if branch.task is not None and not branch.is_body:
            stepper.undoing.callers.add(branch.task)
        self.callee = self.callee if branch.is_body else 0
        if self.marks and stepper.path.is_added(self.name):
            stepper.path.delayed_branches.add(self.marks[-1])
        self._rules.runs_function |= self.kind == "step"
        with self:
            # Read before any `await`: only of these failures can the body have known when it made the call.
            caught = stepper.failures.held_names()
            if not self._rules.is_loaded:
                await branch.ask(self._rules.load)
            stepper.environment.sends.begin_steps(self._rules)
            self._after = stepper.order.delivered
            known = stepper.begin(self.name, self.kind, self._after, self.callee, self.marks)
            if check is not None:
                check()
            try:
                if stepper.path.has_removals:
                    await self._pass_removed_calls(known)
                await branch.repeat_timeouts(self.name)
                outcome = None
                if known is not None and _is_repeated(known):
                    with suppress(_NotCancelled):
                        outcome = await self._repeat(known)
                outcome = outcome or await self._get_anew(
                    anew, self._rules.history.waits.get(self.name), caught
                )
                stepper.path.note_outcome(outcome.entry, branch.item)
                return outcome
            finally:
                stepper.order.skip(self._turn)  # however the call ends, later outcomes must not wait for it
                self._rules.waits.pop(self.name, None)

    # --- outcomes of earlier passes ---------------------------------------------------------------------

    async def _pass_removed_calls(self, known: Entry | None) -> None:
        """Let no outcome wait for the turn of a removed call, and repeat the timeouts beside it."""
        path = self.stepper.path
        for entry in path.take_removed():
            self.stepper.order.skip(entry.turn)
        if not path.is_added(self.name):
            for name in path.take_removed_expiries((known and known.turn) or math.inf):
                await self.branch.repeat_timeouts(name)

    async def _repeat(self, known: Entry) -> Outcome:
        """Give the body a stored outcome again."""
        if known.changes != NULL:
            self.stepper.check_changes(self.name)
        self._turn = known.turn
        self.stepper.order.claim(known.turn)
        if known.cancellation is not None:
            return await self._repeat_cancellation(known)
        try:
            self.branch.raise_cancellation()
            return await self._deliver(Outcome(known))
        except BaseException as error:  # only a cancellation is noted, and all are re-raised
            if self.branch.is_cancellation(error):
                await self._after_cancelled_repeat(known)
            raise

    async def _repeat_cancellation(self, known: Entry) -> Outcome:
        """Repeat that the body has cancelled this call. If nothing cancels it this time, the call returns its
        function's result if that is stored. Otherwise the job stops, or this raises _NotCancelled.
        """
        stepper = self.stepper
        try:
            await self.branch.repeat_cancellation(known)
        except BaseException:  # the cancellation, which is final once the body continues
            if known.state == "held":
                stepper.failures.note_cancellation(known)
            raise
        stepper.check()
        if known.state == "held" and not known.has_result:
            raise _NotCancelled
        if not known.has_result:
            stepper.end_unrunnable(
                self.name, "the step was cancelled earlier, but the replay does not cancel it"
            )
        result = result_of(known)
        self._rules.add(result)
        return Outcome(result)

    async def _after_cancelled_repeat(self, known: Entry) -> None:
        """Handle a call that is cancelled although it has a stored outcome.

        If no earlier pass can have continued past that outcome, the cancellation replaces it. Otherwise this
        pass has diverged from the earlier one.
        """
        # The body gets a wait's outcome before that is stored, and a function's result only after.
        may_be_unseen = known.state in ("held", "timed_out") or known.kind == "step"
        is_replaceable = may_be_unseen and known.state != "failed"
        if is_replaceable and not self.stepper.order.is_confirmed(known.turn):
            await self._note_cancellation()
        elif not self.stepper.has_ended:
            self.stepper.divergence = (
                f"the step {self.name!r} was cancelled, although an earlier pass has already used its outcome"
            )

    async def _deliver(self, outcome: Outcome) -> Outcome:
        """Wait for an outcome's turn, and return it. One that a legacy SDK has stored has no turn."""
        entry = outcome.entry
        if entry.turn:
            await self.branch.deliver(entry.turn, overlaps=entry.overlaps)
        return outcome

    # --- new outcomes -----------------------------------------------------------------------------------

    async def _get_anew(
        self, anew: Callable[[Entry | None], Awaitable[Outcome]], waiting: Entry | None, caught: list[str]
    ) -> Outcome:
        """Get the outcome of a step that has none. With it, the body continues past the timeouts that have
        expired, and from the `caught` failures, so these become final first.
        """
        stepper = self.stepper
        branch = self.branch
        if waiting is None:
            stepper.has_news = True
        else:
            self._after = waiting.after
            self._started_ms = waiting.started_ms
        try:
            branch.raise_cancellation()
            is_added = stepper.path.is_added(self.name)
            if is_added and self.kind == "step" and stepper.skipped(stepper.path.position(branch.item)):
                stepper.order.insertions.add(self.name)
            else:
                await branch.settle_timeouts()
            if not (stepper.path.is_past_stored or is_added or self.name in self._rules.history.steps):
                await self._keep_to_path()
            is_stored_wait = waiting is not None and self.kind != "step"
            stepper.check_changes(self.name if is_stored_wait else None)
            await self.continue_past(caught)
            if self.kind in ("step", "jobs"):  # their arguments may depend on a replay that was put off
                self._replay_in_tests()
            outcome = await anew(waiting)
            stepper.new_function_outcomes += self.kind == "step"
            self._replay_in_tests()
        except BaseException as error:  # only a cancellation is noted, and all are re-raised
            if branch.is_cancellation(error):
                await self._note_cancellation()
            raise
        finally:
            stepper.order.insertions.discard(self.name)
        return outcome

    def _replay_in_tests(self) -> None:
        if is_replay_due(self.stepper) and can_unwind(self._job, self.stepper):
            self.stepper.end(REPLAY)

    async def continue_past(self, caught: list[str]) -> None:
        """Make the timeouts that have expired final, and the `caught` failures."""
        stepper = self.stepper
        await self.branch.keep_expiries(self.name)
        if stepper.failures.has_open:
            await self.branch.let_failures_spread()
            stepper.check()
            stepper.failures.bind(caught, partial(self.branch.unseen_errors, self.code))

    async def _keep_to_path(self) -> None:
        """Before a new step: wait for the stored calls that are ahead, or leave the job to another release.

        The body's own branch knows its stored calls. Those of other branches count from the latest outcome of
        any branch, since the body has usually awaited them.
        """
        stepper = self.stepper
        if self.must_raise_job_cancelled and stepper.path.is_at_removed_refusal():
            return  # this call is refused in its place
        position = stepper.path.position(self.branch.item)
        if self.branch.is_body:
            if skipped := stepper.skipped_by_body(position, self.callee):
                self._leave_path(skipped, position)
            position = self._latest_turn
        if stepper.skipped(position) is None:
            return
        async with self.branch.in_line():
            await self._let_others_catch_up(position)
        stepper.check()
        if stepper.must_give_way:
            await self.branch.give_way()

    async def _let_others_catch_up(self, position: int) -> None:
        stepper = self.stepper
        activity = stepper.activity
        unrunnable_s = (stepper.now_ms() - (stepper.unrunnable_since_ms or stepper.now_ms())) / 1000
        patience_s = stepper.bounded_keep_open_s(BRANCH_SECONDS + UNRUNNABLE_SHARE * unrunnable_s)
        quiet_s = 0.0
        while (skipped := stepper.skipped(position)) is not None and not stepper.must_give_way:
            changes = activity.changes
            others = await self.branch.pause_for_others(skipped, quiet_s)
            stepper.check()
            if activity.active > stepper.path.held_calls or activity.changes != changes:
                quiet_s = 0.0
                continue
            if others == "at locks" and self._may_overtake(position):
                return
            quiet_s += CATCH_UP_POLL_SECONDS
            if others != "busy" and any(map(stepper.path.is_added, list(self._rules.waits))):
                stepper.suspend()  # the stored calls may come after that wait
            if others == "idle" or quiet_s > patience_s:
                self._leave_path(skipped, position)

    def _may_overtake(self, position: int) -> bool:
        """Whether the stored calls ahead are those of branches at a lock, which this branch may hold."""
        ahead = self.stepper.path.ahead(position)
        at_locks = self.branch.marks_at_locks()
        own, others = set(self.marks) - at_locks, at_locks.difference(self.marks)
        if any(own.intersection(entry.marks) for entry in ahead):
            return False
        # After a retry of a step in one of its own asyncio tasks, a branch is further than its position.
        return all(entry.after < self._latest_turn or others.intersection(entry.marks) for entry in ahead)

    def _leave_path(self, skipped: Entry, position: int) -> NoReturn:
        reason = self.stepper.path.why_stopped(self.name, skipped, position)
        self.stepper.end(unrunnable(reason))

    def _stamped(self, entry: Entry, turn: int = 0) -> Entry:
        """Give a new outcome its place in the order: this `turn`, or else the next one. The result of an
        insertion gets none, so that it comes before the stored outcomes in each pass.
        """
        self.stepper.has_news = True
        insertions = self.stepper.order.insertions
        if not (self.name in insertions and entry.state == "done"):
            insertions.discard(self.name)
            self._turn = turn or self.stepper.order.claim_next()
        overlaps = self._overlaps
        return replace(
            entry,
            turn=self._turn,
            after=self._after,
            overlaps=overlaps,
            offset_ms=self._offset_ms,
            callee=self.callee,
            marks=self.marks,
        )

    def _entry(self, state: Any, **facts: Any) -> Entry:
        return Entry(self.name, state, self.stepper.now_ms(), self.kind, self._started_ms, **facts)

    @property
    def _is_cancelled_by_body(self) -> bool:
        """Whether a cancellation of this call is the body's own doing. One that follows from the end of the
        pass is no outcome.
        """
        return not (self.stepper.has_ended or self.stepper.environment.is_cancelled())

    async def _note_cancellation(self) -> None:
        """Make the cancellation that has reached this call its outcome, and wait for that outcome's turn."""
        stepper = self.stepper
        unseen_turn = self._turn
        if not self._is_cancelled_by_body:
            if self._unseen_result is not None:  # the function must not run again in the next pass
                await self._store_result(self._unseen_result)
            return
        self._rules.waits.pop(self.name, None)
        error = Raised("CancelledError", "the body has cancelled this call")
        entry = self._stamped(self._entry("held", error=error))
        entry = replace(entry, cancellation=await self.branch.describe_cancellation())
        # The result counts unless the body continues past the cancellation.
        if self._unseen_result is not None:
            self._rules.add(replace(entry, has_result=True, **self._unseen_result._asdict()))
        elif self.kind == "step" and not unseen_turn:  # or the function would run again after later outcomes
            self._rules.add(entry)
        # Note the cancellation before giving up the earlier turn, so that no later call is stored without it.
        stepper.failures.note_cancellation(entry)
        stepper.order.skip(unseen_turn)
        if self._unseen_result is not None:
            await self.branch.ask(self._rules.flush)
        await self.branch.turn_of_cancellation(entry.turn)
        stepper.order.deliver(entry.turn)

    async def _fail(self, error: BaseException, **facts: Any) -> Outcome:
        """Make an exception the call's held failure, and deliver it. `facts` are further fields
        of its entry.
        """
        entry = self._stamped(self._entry("held", error=stored_error(error), **facts))
        self._rules.add(entry)
        self.branch.raise_cancellation()
        return await self._deliver(Outcome(entry, error))

    @property
    def must_raise_job_cancelled(self) -> bool:
        """An added call is made if it is behind the job, since stored steps may have to be undone."""
        stepper = self.stepper
        if not stepper.is_job_cancelled or stepper.undoing.is_in_block:
            return False
        is_added = stepper.path.is_added(self.name)
        position = self._latest_turn if self.branch.is_body else stepper.path.position(self.branch.item)
        return not (is_added and not self.follows_refusal and stepper.skipped(position))

    async def _raise_job_cancelled(self) -> Outcome:
        """Return an outcome with JobCancelled. The first one of a pass waits until all children have stopped:
        any branch may end the body, which then undoes the work of the other branches' children too.
        """
        while not self.stepper.undoing.has_refused and self._rules.waits_for_children(self.name):
            await self.branch.until_maybe_over(self.name)
        self._rules.waits.pop(self.name, None)
        return await self._fail(JobCancelled(f"job {self.stepper.call.id} is cancelled"))

    async def before_new_run(self) -> Outcome | None:
        """Load the history for `continue_as`. If the job is cancelled, return the outcome with the
        JobCancelled that it has to raise, unless its branch undoes steps.
        """
        if not self._rules.is_loaded:
            await self.branch.ask(self._rules.load)
            self.branch.raise_cancellation()
        known = self._rules.history.steps.get(self.name)
        was_refused = known is not None and _is_repeated(known)
        if self.stepper.is_job_cancelled and self.stepper.undoing.is_in_block:
            return None
        if not (self.stepper.is_job_cancelled or was_refused):
            return None
        return await self.outcome(lambda _: self._raise_job_cancelled())

    # --- waits ------------------------------------------------------------------------------------------

    async def wait(self, rule: Rule, check_signal: Callable[[], None] = lambda: None) -> Outcome:
        """Check a wait until it is over, and hand its outcome to the body. If the job is cancelled meanwhile,
        the outcome is JobCancelled.
        """
        while (ended := await self._until_over(rule)) is not None:
            async with self.branch.new_turn(ended.at_ms, overlaps=self._overlaps) as turn:
                self._turn = turn
                self.stepper.check()  # a pass that has ended takes no message
                outcome = await self._settle(self._stamped(ended, turn), check_signal)
                if outcome is not None:
                    self.stepper.order.deliver(turn)
                    return outcome
                self.stepper.order.skip(turn)  # another branch has taken the message, so the wait continues
        if self.kind == "jobs" and self._rules.has_begun_wait(self.name):
            await self._until_children_have_stopped(rule)
        return await self._raise_job_cancelled()

    async def _until_children_have_stopped(self, rule: Rule) -> None:
        """Cancel this call's children, and wait until they have ended. The steps that undo a child's work
        must not run beside that child.
        """
        while await self.branch.ask(rule) is None:
            await self.branch.ask(partial(self._rules.cancel_children, name=self.name))
            self.branch.raise_cancellation()
            await self.branch.until_maybe_over(self.name)
        self.branch.raise_cancellation()

    async def _until_over(self, rule: Rule) -> Entry | None:
        """Return how a wait has ended, or None if the job's cancellation ends it."""
        while not self.must_raise_job_cancelled:
            with self.stepper.activity.checking():
                ended = await self.branch.ask(rule)
            self.branch.raise_cancellation()
            if self.must_raise_job_cancelled:
                break
            if ended is not None:
                self._rules.waits.pop(self.name, None)
                return ended
            await self.branch.until_maybe_over(self.name)
        return None

    async def _settle(self, entry: Entry, check_signal: Callable[[], None]) -> Outcome | None:
        """Make the end of a wait its outcome. Returns None if another branch has taken its message."""
        has_message = entry.kind == "message" and entry.state == "done"
        if has_message and not self._rules.is_unread(entry):
            return None
        if entry.kind == "signal" and entry.state == "timed_out":
            # The timeout counts only once the owner has stored it, since a signal may still come first.
            entry = await self.branch.ask(partial(self._rules.time_out, timeout=entry))
            self.branch.raise_cancellation()
            if entry.state == "timed_out":
                return Outcome(entry)
        if entry.kind == "signal":
            check_signal()
            await self.branch.ask(partial(self._rules.accept, received=entry))
            self.branch.raise_cancellation()
        else:
            self._rules.add(entry)
        return Outcome(entry)

    # --- functions --------------------------------------------------------------------------------------

    async def compute(self, function: Function, waiting: Entry | None) -> Outcome:
        """Try a function until it has a result, or no tries are left.

        `waiting` is the stored wait after its last failed try, if an earlier pass has made one.
        """
        while True:
            if waiting is not None:
                self.stepper.order.insertions.discard(self.name)
                await self._until_over(partial(self._rules.wait_until_due, wanted=waiting))
            await self._prepare()
            if self.must_raise_job_cancelled:
                return await self._raise_job_cancelled()
            known = self._rules.history.steps.get(self.name)
            if known is not None and known.is_outcome:
                return await self._repeat(known)  # an earlier delivery has stored it meanwhile

            self._started_ms = self.stepper.now_ms()
            step = RunningStep(self._job, self.name)
            result, error = await self._try(function, step)
            if isinstance(error, Snooze) and not self._rules.noted_name(self.name):
                self._rules.note_name(self.name, self.name)  # a later release may rename it (rule J25)
            is_no_failure = not isinstance(error, Exception) or isinstance(error, Snooze)
            if error is not None and is_no_failure:  # such as Suspended or SystemExit, which are not stored
                raise error
            if step.is_refused:
                return await self._raise_job_cancelled()
            late_result: dict[str, Any] = {}  # the fields of an entry that keep a result beside its timeout
            if error is None:
                stored = self._stored(result, function)
                if not step.is_late:
                    return await self._succeed(stored)
                error = step_timeout(self.name, function)
                # A function that has seen `cancelled` may have returned before its work was done.
                if not step.has_seen_cancelled:
                    late_result = {"has_result": True, **stored._asdict()}

            tries = 1 if waiting is None else waiting.tries + 1
            has_had_its_effect = bool(late_result)
            is_last_try = has_had_its_effect or tries > len(function.waits)
            if is_last_try or function.is_lasting(error):
                return await self._fail(error, tries=tries, **late_result)
            self.branch.raise_cancellation()
            until_ms = self.stepper.now_ms() + round(1000 * function.waits[tries - 1])
            summary = without_parts(stored_error(error))
            free_variables(error)
            waiting = self._entry("waiting", until_ms=until_ms, error=summary, tries=tries)

    async def _try(self, function: Function, step: RunningStep) -> Ran:
        stepper = self.stepper
        if database := open_transaction(partial(_arguments_of, function.run)):
            self._fail_for_transaction(database)
        transactions = BodyTransactions(step)
        running = RunningFunction(self.name, self._started_ms)
        try:
            stepper.emitter.begin_try(step)
            stepper.session.slow_steps.begin_try(stepper.note, running)
            ran = await self.branch.run(function, step)
        finally:
            stepper.session.slow_steps.end_try(stepper.note, running)
            stepper.emitter.end_try(step)
        if ran.error is None and (database := transactions.with_uncommitted_writes()):
            self._fail_for_transaction(database)  # the result is not stored, so a retry runs the step again
        return ran

    def _fail_for_transaction(self, database: str) -> NoReturn:
        self.stepper.fail(
            f"the step {self.name!r} is inside a transaction of {database}. A wait, a crash or an error "
            "would roll back the step's work, and the step would not run again. Move the transaction "
            "into the step's function"
        )

    async def _prepare(self) -> None:
        """Before a function runs: give way if the pass has to end, store what the body's path has depended on
        (rule J11), and make sure that no later delivery has taken the job (rule J4).
        """
        stepper = self.stepper
        rules = self._rules
        branch = self.branch
        if stepper.must_give_way and self.name not in stepper.order.insertions:  # all others wait for it
            await branch.give_way()
        stepper.path.keep_step_id(self.name)
        if rules.has_unstored_choice or rules.must_announce_steps:
            await branch.ask(rules.refresh)
        if rules.may_have_concurrent_pass(stepper.session.now_ms()):
            await branch.ask(rules.fence)
        branch.raise_cancellation()
        stepper.check()

    def _stored(self, result: object, function: Function) -> StoredValue:
        """Return a function's result in its stored form. For one that cannot be stored, that says why."""
        if inspect.iscoroutine(result):
            result.close()
            self.stepper.end(
                Stop("fail", TypeError(f"the step {self.name!r} is a coroutine; use `await astep`"))
            )
        bytes_max = self.stepper.environment.value_bytes_max
        try:
            stored = stored_value(result, function.converter, bytes_max)
            size_bytes = len(stored.value) + len(stored.shape)
            if size_bytes > bytes_max:
                raise Unstorable(too_large(size_bytes, bytes_max))
        except Unstorable as error:  # the function does not run again, and the body may not need its result
            return StoredValue(Raw(b"null"), Raw(encode(lost_value(result, str(error)))))
        return stored

    async def _store_result(self, stored: StoredValue) -> Entry:
        entry = self._stamped(self._entry("done", value=stored.value, shape=stored.shape))
        self._rules.add(entry)
        await self.branch.ask(self._rules.flush)
        self.stepper.has_advanced = True
        return entry

    async def _succeed(self, stored: StoredValue) -> Outcome:
        """Store a function's result, and deliver it unless the call has been cancelled."""
        if self.branch.is_cancelled:
            self._unseen_result = stored
            self.branch.raise_cancellation()
        entry = await self._store_result(stored)
        self.branch.raise_cancellation()
        first = self._rules.history.steps[self.name]  # an earlier delivery may have been quicker
        return await self._deliver(Outcome(replace(first, turn=entry.turn, overlaps=entry.overlaps)))


def step_timeout(name: str, function: Function) -> TimeoutError:
    """Return the failure of a try that has taken too long."""
    return TimeoutError(f"the step {name!r} took longer than its timeout of {function.timeout_s:g} s")


def _arguments_of(run: partial[Any]) -> list[object]:
    """Return a function's arguments, including the object whose method it is."""
    return [*run.args, *run.keywords.values(), getattr(run.func, "__self__", None)]


def _is_repeated(known: Entry) -> bool:
    """Whether the body gets what is stored about a step. If the exception of a held failure cannot be made
    again in this process, the step runs again instead.
    """
    if known.state != "held":
        return known.is_outcome
    if known.error is None:
        return False
    # A cancellation and a child's failure name no classes, and are not made from them.
    return not known.error.classes or can_be_revived(known.error)

"""Planted bugs: the product's code with one thing wrong, and the invariant that each has to break."""

from __future__ import annotations

import inspect
import textwrap
from contextlib import contextmanager
from typing import NamedTuple

from millpond._jobs import identity
from millpond._jobs.owner import (
    batches,
    effects,
    erasing,
    finalizing,
    machine,
    ordering,
    output,
    records,
    running,
    starting,
    unique,
)
from millpond._jobs.owner.channels import Channels
from millpond._jobs.owner.steps import Steps
from millpond.tasks import Task, handling
from millpond.tasks._rules import children, deadlocks, schedules, schemas, ticks
from millpond.tasks._rules import output_reading as reading
from millpond.tasks._rules.attempts import Attempts
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.locks import Lock
from millpond.tasks._rules.output_writing import OutputWriter
from millpond.tasks._rules.passes import Pass
from millpond.wire.job_index import JobIndex
from tests.sim.tasks import chats, erasures, failing_steps, judge, ordered, outputs, paused, steps, workflows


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
        judge.ENDS, batches.member_missing, "_expire(change, status, UNSENT)", "pass"
    ),
    "an outcome overwrites a final state": Mutant(
        judge.ONE_END,
        running.finish,
        "if status.is_final:\n        return _with_unread(change, status)",
        "pass",
    ),
    "a stored call makes a second job": Mutant(
        judge.ONE_END, starting._stands_for, "return not is_over or", "return False and"
    ),
    "an id returns the job of another task": Mutant(
        judge.IDS, starting._enqueue, "raise id_conflict(status.call, call)", "return Accepted(call.id)"
    ),
    "an id stands for other arguments": Mutant(
        judge.REUSED, identity.mismatch_of, 'return "has other arguments"', 'return ""'
    ),
    "a rollback loses the ids of a renamed task": Mutant(
        judge.IDS, identity.is_of_other_task, "existing.aliases", "()"
    ),
    "a renamed task has another limit": Mutant(judge.LIMITS, Task.slot_of, "self.name)[0]", "self.name)[-1]"),
    "a key is taken from its holder": Mutant(judge.UNIQUE, unique.take, "if not is_replaced:", "if False:"),
    "a continuation does not wait for its last member": Mutant(
        judge.THEN, batches.hold, "group.counted == group.size", "group.counted >= group.size - 1"
    ),
    "no run is made up": Mutant(judge.RUNS, ticks.make_up, "in runs:", "in ():"),
    "runs that have piled up start together": Mutant(
        judge.TURNS, handling._slot_of_run, "KeyLimit(1,", "KeyLimit(9,"
    ),
    "a forsaken tick stays": Mutant(judge.REMOVED, schedules.run_schedule, "if not is_named:", "if False:"),
    "only the newest release's types count": Mutant(
        judge.TYPES, schemas.with_earlier_schemas, "task.schemas + others", "task.schemas"
    ),
    "an edit of a running job is dropped": Mutant(
        judge.EDITS, starting._debounce, "save(change, with_owned(status, edit_ms=call.enqueued_ms))", "pass"
    ),
    "a catalog keeps a replaced record": Mutant(
        judge.LISTS, JobIndex.remove, "self.catalog.remove(version)", "pass"
    ),
    "a stored start is overlooked": Mutant(
        judge.ONE_ATTEMPT, running._without_unbegun_attempts, "status.holder is not None or ", ""
    ),
    "a job that never began is lost": Mutant(
        judge.NOT_LOST, running._without_unbegun_attempts, "if was_begun:", "if True:"
    ),
}
STEP_MUTANTS = {
    "a job sleeps although a signal came during its pass": Mutant(
        steps.ENDS, running.suspend, "head.wakes > pause.seen", "False"
    ),
    "a job that runs is woken": Mutant(
        steps.OVERLAP, records.woken, "not status.is_suspended", "status.is_final"
    ),
    "a paused worker goes on without a look": Mutant(
        steps.ONCE, Pass.fence, "allowed_ms = FRESH_MS", "allowed_ms = 10**12"
    ),
    "a second signal counts": Mutant(
        steps.SIGNALS, running.signal, "known.digest == digest_of(value)", "True"
    ),
    "an accepted signal is replaced": Mutant(
        steps.ACCEPTED, running.signal, "not known.is_replaceable or ", ""
    ),
    "a deadline needs a worker": Mutant(steps.DEADLINE, running.signal, "is_past_deadline or ", ""),
    "each pass makes new children": Mutant(
        steps.CHILDREN, children.enqueue, "id_of_named_batch(entry.batch)", "jobs.port.new_id()"
    ),
}
FAILING_STEP_MUTANTS = {
    "a signal wakes no job": Mutant(
        failing_steps.WOKEN,
        running.signal,
        "woken(change, _with_steps(",
        "(lambda _, same: same)(change, _with_steps(",
    ),
    "a job without a message is only marked as cancelled": Mutant(
        failing_steps.CANCELS,
        finalizing._cancelling,
        "return end(change, ended)",
        "return save(change, replace(status, cancel_ms=1))",
    ),
    "children outlive a cancelled job": Mutant(
        failing_steps.ORPHANS, finalizing.end, '== "cancelled"', "is None"
    ),
}
CHAT_MUTANTS = {
    "a chat ends with an unread message": Mutant(
        chats.READ, running.finish, "if steps.head.unread and", "if False and"
    ),
    "a worker that dies loses unread messages": Mutant(
        chats.KEPT, running._begin, "return _with_unread(change, status)", "return described(status)"
    ),
    "unread messages are dropped": Mutant(
        chats.KEPT, Attempts._finish_by_owners, " and not answer.unread", ""
    ),
}
ORDER_MUTANTS = {
    "a job leaves its FIFO when it waits": Mutant(
        ordered.ALONE,
        running.suspend,
        "without_message(status, r",
        "without_message(without_ticket(status), r",
    ),
    "the jobs of a request do not name their predecessors": Mutant(
        ordered.IN_ORDER, Jobs._ask_in_order, "_after(commands[before], commands[at])", "commands[at]"
    ),
    "a FIFO takes a ticket before its predecessor": Mutant(
        ordered.IN_ORDER, ordering.join, "if command.after and", "if False and"
    ),
    "a rejected ticket does not wait for its predecessor": Mutant(
        ordered.IN_ORDER, ordering.join_rejected, "if earlier is None or", "if True or"
    ),
    "an early message counts as a turn": Mutant(
        ordered.ALONE,
        records.lacks_turn,
        "or status.is_final:",
        "or status.is_final or owned_of(status).place:",
    ),
    "a job waits forever for its early message": Mutant(
        ordered.ENDS, machine._tick, "_give_up_early_message(change, status)", "pass"
    ),
    "a child waits behind its parent": Mutant(
        ordered.NO_CYCLE, records.fifo_of, "lender is not None and", "False and"
    ),
    "no search follows a crash": Mutant(ordered.ENDS, Pass.call, "not is_new or any", "is_new and any"),
    "no search follows a child's new run": Mutant(
        ordered.ENDS, effects.owed_effects, "call.is_resumed and call.lenders", "False"
    ),
    "a chain of waits counts as a cycle": Mutant(
        ordered.NO_CYCLE, deadlocks._search, "node.key == JOB + waiter", "node.ticket"
    ),
    "a job that waits gives up its lock": Mutant(ordered.LOCKED, Lock.blocker, "return holder", "pass"),
    "a check drops a lent ticket": Mutant(ordered.LENT, ordering.turn, 'it.state == "lent"', "False"),
    "a ticket without a job stays": Mutant(
        ordered.ENDS, ordering.turn_answered, "_remove(change, key, command.ticket)", "pass"
    ),
}
PAUSE_MUTANTS = {
    "a purged job gives up its place": Mutant(
        paused.NO_GAP, records.with_ticket_after_end, '("failed", "expired")', '("failed",)'
    ),
    "a job with its message ignores a pause": Mutant(
        paused.STOPPED, records.lacks_turn, " or ticket.is_paused", ""
    ),
    "a pause is lost when the first job leaves": Mutant(
        paused.STOPPED, ordering._unlinked, "paused_label=fifo.paused_label, ", ""
    ),
    "a FIFO does not hear of a failure": Mutant(
        paused.LISTED, ordering.turn, "if status.is_final else", "if False else"
    ),
}
ERASURE_MUTANTS = {
    "a parent keeps its erased child's result": Mutant(
        erasures.GONE, erasing._entry_without, "in copies.results:", "in ():"
    ),
    "a marker keeps the result": Mutant(
        erasures.GONE, erasing.erase, "finished_ms=0", "finished_ms=0, result=status.result"
    ),
    "a FIFO is not written again": Mutant(
        erasures.KEPT, erasing.rewrite, "write_fifo(change, key, read_fifo(change, key))", "pass"
    ),
}

WORKFLOW_MUTANTS = {
    "a message that is sent again counts twice": Mutant(
        workflows.MESSAGES, Channels.earlier_answer, "is None:", "is None or True:"
    ),
    "a new run takes a message again": Mutant(
        workflows.MESSAGES, Steps._take, "Channels(self).take(entry.index)", "pass"
    ),
    "a new run misses a signal": Mutant(
        workflows.KEPT, running._begin_run, "steps.begin_new_run(signals)", "steps.begin_new_run(())"
    ),
    "a graceful cancellation ends a job at once": Mutant(
        workflows.UNDONE, finalizing._undoes_steps, "if status.is_cancel_requested:", "if True:"
    ),
    "a cancellation during the first step ends a job at once": Mutant(
        workflows.UNDONE, running.store, "elif command.announces_steps:", "elif False:"
    ),
    "a deploy leaves out the jobs that wait": Mutant(
        workflows.UNDONE, finalizing._has_become_graceful, "status.has_steps and has_had_pass", "False"
    ),
    "a job with steps keeps its time to live": Mutant(
        workflows.NO_EXPIRY, running._with_steps_of, "status.call.expires_ms is not None", "False"
    ),
    "a job runs beside a clean-up": Mutant(
        workflows.AFTER, Attempts.must_wait, "earlier.is_undoing", "False"
    ),
    "a retry starts no child again": Mutant(
        workflows.ENDS, starting.watch, "is_new_round and has_no_result", "False"
    ),
}
OUTPUT_MUTANTS = {
    "a reader gets beyond its head": Mutant(
        outputs.EXACT, reading._lines_around, "lines[: head.start.position - chunk.start.position]", "lines"
    ),
    "a repeated write is appended": Mutant(
        outputs.SHOWN, output.append, "if command.position != head.length:", "if False:"
    ),
    "an outcome is stored before its output": Mutant(
        outputs.SHOWN, Pass.flush, "await self.flush_output(jobs)", "pass"
    ),
    "an unfinished part stays": Mutant(
        outputs.SHOWN, OutputWriter.begin, "self._withdraw(unfinished)", "pass"
    ),
    "a merged chunk stays": Mutant(outputs.GONE, output._flushed, "change.delete(emptied.key)", "pass"),
}

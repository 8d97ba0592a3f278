"""Generated bodies see the same with crashes as without, and each planted bug is found (rule J11)."""

from __future__ import annotations

import pytest

from millpond.tasks._rules import children
from millpond.tasks._rules.output_writing import OutputWriter
from millpond.tasks._rules.passes import Pass
from millpond.tasks._steps.call import StepCall
from millpond.tasks._steps.concurrency import coroutines
from millpond.tasks._steps.concurrency.expiries import Expiries
from millpond.tasks._steps.outcomes import failures
from millpond.tasks._steps.replay import paths
from millpond.tasks._steps.sending import children as matching
from millpond.tasks._steps.sending import new_sends, sends
from millpond.tasks._values import storing
from tests.sim.bodies.judge import NEVER_STOPS, report_of
from tests.sim.bodies.outside import ONE_NAME, SENT_ONCE
from tests.sim.tasks.mutants import Mutant

BUGS = {
    "a value loses its type": (
        storing._has_lost_type,
        "return not isinstance",
        "return False and not isinstance",
    ),
    "children go by position": (
        matching.Children.match,
        "stored_digests(history, name, waiting.index)",
        "None",
    ),
    "a cancellation is not stored": (failures.Failures.bind, "self._rules.add(final_of(entry))", "pass"),
    "outcomes come in any order": (StepCall._deliver, "if entry.turn:", "if False:"),
    "a choice is stored after its effect": (StepCall._prepare, "rules.has_unstored_choice or ", ""),
    "a failure that nobody has got is forgotten": (
        Pass.add,
        "self.pending.append(entry)",
        "entry.state == 'held' or self.pending.append(entry)",
    ),
    "an expiry beside a step is not stored": (
        Expiries.bind,
        "unstored = self._unstored",
        "unstored = []",
    ),
    "a cancelled job does not wait for its branches": (
        coroutines.let_branches_undo,
        "while not stepper.has_ended:",
        "while False:",
    ),
    "a late child counts as in time": (children.outcome_of, "if done.until_ms is not None:", "if False:"),
    "a branch emits its items again": (
        OutputWriter._is_repeat,
        "if self._repeats[",
        "if is_of_body and self._repeats[",
    ),
    "the body emits its items again": (OutputWriter._is_repeat, "has_passed_value or is_passed", "False"),
    "a failed try keeps its items": (OutputWriter.take_events, "event.step in self._step_parts", "False"),
}
FIRST_SEEDS = {"a failed try keeps its items": 293, "a repeat is sent as a plain job": 490}
"""Where to begin the search for a bug that few bodies show."""
DEPLOY_BUGS = {
    "a new step waits for no stored call": Mutant(
        ONE_NAME, StepCall._get_anew, "await self._keep_to_path()", "pass"
    ),
    "a new step of a branch waits for no stored call": Mutant(
        ONE_NAME, StepCall._keep_to_path, "if stepper.skipped(position) is None:", "if True:"
    ),
    "a declared rename is ignored": Mutant(NEVER_STOPS, paths.Path.stored_name, "return old", "return name"),
    "a declared removal is ignored": Mutant(
        NEVER_STOPS, paths.Path._is_settled, " or self._is_removed(name)", ""
    ),
    "an added step comes after the stored outcomes": Mutant(
        NEVER_STOPS, StepCall._get_anew, "stepper.order.insertions.add(self.name)", "pass"
    ),
    "an added call moves its branch past the stored ones": Mutant(
        ONE_NAME, paths.Path.note_outcome, " and not self.is_added(outcome.name)", ""
    ),
}
SEND_BUGS = {
    "a send precedes its note": Mutant(
        SENT_ONCE, new_sends.prepare_send, "await call.branch.ask(stepper.rules.flush)", "pass"
    ),
    "a repeat is sent as a plain job": Mutant(
        NEVER_STOPS, sends.Sends.once_for, "once.is_repeatable = note.is_repeatable", "pass"
    ),
    "a repeat gets a new ID": Mutant(SENT_ONCE, sends.Sends.once_for, "once.id = note.id", "pass"),
    "a send is known only by its arguments": Mutant(
        NEVER_STOPS, sends.Sends.claim_by_place, "if earlier is None:", "if True:"
    ),
    "a send with other arguments gets a new ID": Mutant(
        SENT_ONCE, new_sends.match_by_place, "return earlier", "return note"
    ),
}


@pytest.mark.parametrize("is_calm", [True, False])
@pytest.mark.parametrize("first", [0, 30])
def test_a_body_sees_what_it_would_see_in_one_run(first, is_calm):
    reports = (report_of(seed, is_calm=is_calm) for seed in range(first, first + 30))
    assert [report[:2] for report in reports if report.broken] == []


@pytest.mark.parametrize("is_calm", [True, False])
def test_a_body_sends_once(is_calm):
    reports = (report_of(seed, is_calm=is_calm, has_sends=True) for seed in range(15))
    assert [report[:2] for report in reports if report.broken] == []


@pytest.mark.parametrize("is_calm", [True, False])
def test_a_body_sees_the_same_without_the_private_names_of_asyncio(is_calm):
    reports = (report_of(seed, is_calm=is_calm, hides_private=True) for seed in range(10))
    assert [report[:2] for report in reports if report.broken] == []


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(340, id="a repeated word behind an added step"),
        pytest.param(1397, id="a timer of no length in a stall"),
        pytest.param(1478, id="a length between two roundings"),
        pytest.param(74, id="an added step in a worker that stops"),
        pytest.param(336, id="a renamed step that is cancelled before it is declared"),
        pytest.param(444, id="a timeout beside a removed step, behind an added child"),
        pytest.param(1244, id="a removed step that has raised JobCancelled"),
        pytest.param(2685, id="a stored loser of a race behind an added step"),
    ],
)
def test_a_rare_wild_body_sees_the_same_in_every_pass(seed):
    assert not report_of(seed, is_calm=False).broken


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(8300149, id="an added child in a cancelled job"),
        pytest.param(9100033, id="an added sleep in a cancelled job"),
        pytest.param(8500026, id="an added step in a cancelled job, whose other branches are further"),
        pytest.param(8300179, id="a send of another branch behind an added step"),
    ],
)
def test_a_rare_wild_body_with_sends_does_not_stop(seed):
    assert not report_of(seed, is_calm=False, has_sends=True).broken


def test_a_branch_whose_argument_varies_does_not_send_again_behind_a_removed_call():
    assert not report_of(16610163, is_calm=False, has_sends=True).broken


def test_a_send_keeps_its_place_behind_a_removed_step_that_follows_threads():
    assert not report_of(16620080, has_sends=True).broken


def test_the_wait_of_a_send_is_not_taken_for_a_sleep_of_the_body():
    assert not report_of(16630091, has_sends=True).broken


def test_a_send_keeps_its_place_behind_a_cancelled_step_and_a_removed_one():
    assert not report_of(16600121, has_sends=True).broken


def test_a_new_step_waits_for_a_thread_that_is_held_at_a_send():
    assert not report_of(16602070, has_sends=True).broken


def test_a_send_keeps_its_place_behind_removed_steps_that_ended_among_those_of_other_threads():
    assert not report_of(16604088, has_sends=True).broken


def test_a_seed_with_threads_is_the_same_run_each_time():
    assert report_of(16602144, has_sends=True) == report_of(16602144, has_sends=True)


def test_a_new_call_at_a_semaphore_goes_on_once_the_stored_call_is_reached():
    assert not report_of(7400171).broken


def test_an_added_wait_does_not_hide_the_timer_beside_a_removed_step():
    assert not report_of(1147, is_calm=False).broken


@pytest.mark.parametrize("seed", [332, 1215, 1244])
def test_a_cancelled_function_that_has_returned_doubles_no_output(seed):
    assert not report_of(seed, is_calm=True).broken


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(4536, id="the next call begins before the cancellation arrives"),
        pytest.param(5305, id="the call of another branch is under way"),
    ],
)
def test_a_cancelled_function_does_not_run_again_after_a_later_outcome(seed):
    assert not report_of(seed, is_calm=True).broken


@pytest.mark.planted
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name, begin_search):
    mutant = Mutant("", *BUGS[name])
    with mutant.planted():
        begin_search(mutant.function)
        first = FIRST_SEEDS.get(name, 0)
        seeds = range(first, first + 300)
        assert any(report_of(seed, is_calm=is_calm).broken for seed in seeds for is_calm in (True, False))


@pytest.mark.planted
@pytest.mark.parametrize("name", DEPLOY_BUGS)
def test_a_planted_bug_in_deploys_breaks_its_promise(name, begin_search):
    mutant = DEPLOY_BUGS[name]
    with mutant.planted():
        begin_search(mutant.function)
        assert any(report_of(seed, is_calm=False).anomaly == mutant.invariant for seed in range(600))


@pytest.mark.planted
@pytest.mark.parametrize("name", SEND_BUGS)
def test_a_planted_bug_in_sends_breaks_its_promise(name, begin_search):
    mutant = SEND_BUGS[name]
    with mutant.planted():
        begin_search(mutant.function)
        first = FIRST_SEEDS.get(name, 0)
        reports = (report_of(seed, is_calm=False, has_sends=True) for seed in range(first, first + 100))
        assert any(report.anomaly == mutant.invariant for report in reports)

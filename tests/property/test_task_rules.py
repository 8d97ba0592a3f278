"""The simulation of tasks is clean, repeats itself, and finds each planted bug (rules J1 to J15)."""

from __future__ import annotations

import pytest

from tests.sim.tasks import chats, erasures, failing_steps, ordered, outputs, paused, steps, workflows
from tests.sim.tasks.mutants import (
    CHAT_MUTANTS,
    ERASURE_MUTANTS,
    FAILING_STEP_MUTANTS,
    MUTANTS,
    ORDER_MUTANTS,
    OUTPUT_MUTANTS,
    PAUSE_MUTANTS,
    STEP_MUTANTS,
    WORKFLOW_MUTANTS,
)
from tests.sim.tasks.run import run


@pytest.mark.parametrize("first", range(0, 200, 50))
@pytest.mark.gate
def test_every_promise_holds_whoever_dies_or_stalls_when(first):
    assert [report[:2] for report in map(run, range(first, first + 50)) if report.broken] == []


def test_a_seed_gives_the_same_run_again():
    for seed in range(5):
        assert (run(seed, first := []), first) == (run(seed, second := []), second)


@pytest.mark.parametrize("name", MUTANTS)
@pytest.mark.planted
def test_a_planted_bug_breaks_its_invariant(name, begin_search):
    with MUTANTS[name].planted():
        begin_search(MUTANTS[name].function)
        found = next((it for it in map(run, range(600)) if it.broken[:1] == (MUTANTS[name].invariant,)), None)
    assert found is not None
    assert not run(found.seed).broken


def test_jobs_with_steps_end_and_lose_no_signal():
    assert [(seed, broken) for seed in range(200) if (broken := steps.report_of(seed).broken)] == []


@pytest.mark.gate
def test_jobs_with_steps_survive_failures_cancels_retries_and_purges():
    assert [(seed, broken) for seed in range(80) if (broken := failing_steps.report_of(seed).broken)] == []


def test_channels_new_runs_and_graceful_cancellations_survive_all_that():
    assert [(seed, broken) for seed in range(60) if (broken := workflows.report_of(seed).broken)] == []


def test_a_chat_that_is_ending_loses_no_message():
    assert [(seed, broken) for seed in range(20) if (broken := chats.report_of(seed).broken)] == []


def test_jobs_with_one_order_value_run_one_at_a_time_and_in_order():
    assert [
        (seed, broken) for seed in (*range(60), 157116) if (broken := ordered.report_of(seed).broken)
    ] == []


def test_no_job_passes_a_pause_or_a_failed_job_that_keeps_its_place():
    assert [(seed, broken) for seed in range(40) if (broken := paused.report_of(seed).broken)] == []


def test_an_erasure_removes_all_of_its_jobs_and_nothing_else():
    assert [(seed, broken) for seed in range(20) if (broken := erasures.report_of(seed).broken)] == []


def test_readers_end_with_exactly_the_output_of_their_jobs():
    assert [(seed, broken) for seed in range(40) if (broken := outputs.report_of(seed).broken)] == []


STORIES = {
    steps: STEP_MUTANTS,
    failing_steps: FAILING_STEP_MUTANTS,
    workflows: WORKFLOW_MUTANTS,
    chats: CHAT_MUTANTS,
    ordered: ORDER_MUTANTS,
    paused: PAUSE_MUTANTS,
    erasures: ERASURE_MUTANTS,
    outputs: OUTPUT_MUTANTS,
}


@pytest.mark.parametrize("name", [name for mutants in STORIES.values() for name in mutants])
@pytest.mark.planted
def test_a_planted_bug_in_steps_breaks_its_invariant(name, begin_search):
    story, mutant = next((story, mutants[name]) for story, mutants in STORIES.items() if name in mutants)
    with mutant.planted():
        begin_search(mutant.function)
        assert any(story.report_of(seed).broken[:1] == (mutant.invariant,) for seed in range(600))

"""No job can stop a worker: in a cluster or embedded, on a loop, in threads or in processes."""

from __future__ import annotations

import logging
import threading
from itertools import product
from random import Random

import pytest

from millpond.errors import InvalidConfig
from tests.integration.handlers import misbehaving
from tests.integration.handlers.conftest import WAYS, Place
from tests.support.seeds import IS_SEARCH, seeds
from tests.support.waiting import block_until

SEEDS = seeds(1, in_search=3)
SLOW = {("cluster", "loops in processes"), ("embedded", "threads in processes")}
CASES = [case for case in product(("cluster", "embedded"), WAYS) if IS_SEARCH or case not in SLOW]
"""A search runs every way in both places. Otherwise the two slowest ways run in one place each."""
CONCURRENCY = 4
LIMIT_SECONDS = 4.0
"""Good jobs end within it, also on a busy machine."""


@pytest.mark.proofs
@pytest.mark.search
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("place", "way"), CASES, indirect=["place"])
def test_good_jobs_are_done_and_bad_ones_are_dead_letters_with_their_reason(place: Place, way, seed) -> None:
    handler, options = WAYS[way]
    bad = misbehaving.ANYWHERE | (
        misbehaving.IN_THREADS if handler is misbehaving.plain else misbehaving.ON_LOOPS
    )
    bad |= misbehaving.IN_PROCESSES if options else {}
    draw = Random(f"{way} {seed}")
    drawn = [*bad, *draw.choices(list(misbehaving.ANYWHERE), k=10), *["good"] * 30]
    draw.shuffle(drawn)
    jobs = {place.send(do): do for do in drawn}
    with place.running(handler, options, concurrency=CONCURRENCY, time_limit=LIMIT_SECONDS):
        block_until(lambda: len(place.dead().keys() | place.done().keys()) == len(jobs))
        dead = place.dead()
        assert {jobs[job]: reason for job, reason in dead.items() if jobs[job] == "good"} == {}
        assert {
            do: dead.get(job) for job, do in jobs.items() if do in bad and bad[do][1] not in dead[job]
        } == {}
        assert all(attempt == 1 for attempt, _ in place.done().values())
        while not _has_full_concurrency(place):  # a process may take longer to start than a job may wait
            pass


def _has_full_concurrency(place: Place) -> bool:
    """Whether as many jobs as `concurrency` allows were at work together."""
    count = len(place.notes("here")) + CONCURRENCY
    assert count <= 10 * CONCURRENCY
    meeting = {place.send("meet", count=count) for _ in range(CONCURRENCY)}
    block_until(lambda: meeting <= place.done().keys() | place.dead().keys())
    return not meeting & place.dead().keys()


def test_an_exit_in_a_task_does_not_block_its_process(place: Place) -> None:
    bad = place.send("exit")
    options = {"run_in": "process", "processes": 1}
    with place.running(misbehaving.exit_in_a_task_while_a_job_arrives, options, concurrency=2):
        block_until(lambda: place.notes("here"))
        good = place.send("good")
        block_until(lambda: place.dead() and place.done())
    assert place.dead() == {bad: "SystemExit: 5"}
    assert place.done().keys() == {good}


def test_a_decorated_asynchronous_handler_runs(place: Place) -> None:
    good, bad, hung = place.send("good"), place.send("exit"), place.send("hang")
    with place.running(misbehaving.decorated, time_limit=LIMIT_SECONDS):
        block_until(lambda: len(place.dead()) == 2)
    assert place.done().keys() == {good}
    assert "SystemExit" in place.dead()[bad]
    assert "time limit" in place.dead()[hung]


@pytest.mark.parametrize("way", ["loop", "threads", "processes"])
def test_failures_are_logged_and_hooks_see_them_but_cannot_hide_them(place: Place, way, caplog) -> None:
    handler, options = WAYS[way]
    good, bad = place.send("good"), place.send("raise")
    with place.running(handler, options | {"on_start": misbehaving.on_start, "around": misbehaving.around}):
        block_until(lambda: place.dead() and "ValueError: no" in caplog.text)
    assert place.notes("before") == {good: [1], bad: [1]}
    assert place.notes("after").keys() == {good, bad}
    assert place.dead() == {bad: "ValueError: no"}
    assert "misbehaving.py" in caplog.text


@pytest.mark.parametrize("way", ["threads", "processes"])
def test_each_job_can_have_a_line_in_the_log(place: Place, way, caplog) -> None:
    caplog.set_level(logging.INFO, "millpond.jobs")
    for do in ("good", "raise", "twice"):
        place.send(do)
    with place.running(misbehaving.plain, WAYS[way][1] | {"log_jobs": True}):
        block_until(lambda: len(place.dead()) == 2)
    lines = sorted(each.getMessage() for each in caplog.records if each.name == "millpond.jobs")
    assert [line.split(" ", 2)[2].partition(" after")[0] for line in lines] == [
        "is done",
        "has failed",
        "was rejected",
    ]


def test_what_no_worker_can_run_is_refused(place: Place) -> None:
    def generator(_message):
        yield

    async def asynchronous_generator(_message):
        yield

    with place.worker() as worker:
        for handler, options in (
            (generator, {}),
            (asynchronous_generator, {}),
            (None, {}),
            (print, {"x": 1}),
        ):
            with pytest.raises(TypeError):
                worker.run(handler, **options)
        with pytest.raises(TypeError, match="functions of a module"):
            worker.run(lambda _: None, run_in="process")
        for options in ({"run_in": "cloud"}, {"max_jobs": 5}, {"run_in": "process", "processes": 2}):
            with pytest.raises(InvalidConfig):
                worker.run(print, **options)


def test_work_that_has_not_begun_goes_to_a_worker_that_is_idle(place: Place) -> None:
    """After many quick jobs, a worker takes more than it can begin."""
    is_slow, may_end, begun = threading.Event(), threading.Event(), []

    def handle(message) -> None:
        if b"hang" in message.value:
            begun.append(message.id)
            is_slow.set()
            may_end.wait()

    for do in ["good"] * 300 + ["hang"] * 6:
        place.send(do)
    with place.running(handle):
        assert is_slow.wait(100)
        with place.running(handle, concurrency=5):
            try:
                block_until(lambda: len(begun) == 6)
            finally:
                may_end.set()


def test_a_thread_that_goes_on_after_its_time_limit_is_a_health_problem_until_it_ends(place: Place) -> None:
    place.send("hang")
    with place.running(misbehaving.plain, time_limit=0.05) as worker:
        block_until(lambda: any("is still at message" in problem for problem in worker.troubles()))
        misbehaving.LET_GO.set()
        block_until(lambda: not worker.troubles())
    block_until(place.dead)


@pytest.mark.parametrize("way", ["threads", "processes"])
def test_on_start_of_a_plain_handler_is_on_no_loop_and_jobs_have_its_variables(place: Place, way) -> None:
    job, options = place.send("good"), WAYS[way][1] | {"on_start": misbehaving.start_without_a_loop}
    with place.running(misbehaving.notes_its_tenant, options):
        block_until(lambda: place.notes("tenant"))
    assert place.notes("tenant") == {job: ["ann"]}

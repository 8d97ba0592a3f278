"""Runs one generated body as plain Python, straight through as a job, and with crashes, and compares all."""

from __future__ import annotations

import asyncio
import logging
import re
from collections import Counter
from contextlib import closing, contextmanager, nullcontext
from random import Random

from tests.sim.bodies.emitted import Emitted
from tests.sim.bodies.generate import body_of, failure_handlers, may_drop_cancellation, nodes_in
from tests.sim.bodies.hidden import private_names_hidden
from tests.sim.bodies.interpret import Interpreter, seen_of
from tests.sim.bodies.outside import SENT_ONCE, Outside, VirtualLoop
from tests.sim.bodies.plain import PlainJob
from tests.sim.bodies.threads import seeded_threads
from tests.sim.bodies.world import World
from tests.sim.runner import Report

RESULT = "a job has the result of one uninterrupted run"
EFFECTS = "a job has the effects of one uninterrupted run"
ENDS = "a job ends"
NEVER_STOPS = "a body that is unchanged, or has declared its changes, never stops"
UNDONE = "a job that ends as cancelled has undone the steps of all its branches"
REFUSED = re.compile(r"so its step '[^']*?(\w+ \d+)[^']*' did not run")


@contextmanager
def _surroundings(body, seed):
    order = None if body.has_free_threads else Random(f"threads {seed}")
    logging.disable(logging.CRITICAL)
    try:
        with closing(VirtualLoop()) as loop, seeded_threads(order) as threads:
            loop.set_exception_handler(lambda *_: None)  # bodies leave branches behind
            yield Outside(body, loop, Random(seed), Emitted(seed, emits=body.emits), threads)
    finally:
        logging.disable(logging.NOTSET)


def _as_plain_python(body, seed):
    with _surroundings(body, seed) as outside:
        outside.child = lambda number, seconds=0: (number, seconds)
        signals = {node.name: node for node in nodes_in(body.nodes)}
        job = PlainJob(outside.loop, signals, is_async=body.is_async)

        async def play():
            try:
                return [
                    "returned",
                    await Interpreter(job, outside, is_async=body.is_async).run(body.nodes, {}),
                ]
            except Exception as error:  # it is the body's result
                return ["raised", repr(seen_of(error))]
            finally:
                await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)

        return outside.loop.run_until_complete(play()), outside


def _difference(expected, found):
    if isinstance(expected[1], dict) and isinstance(found[1], dict):
        return sorted(expected[1].items() ^ found[1].items())[:4]
    return expected, found


def _rightful_doubt(body, message):
    """Return why the manual says that this cancelled job fails, if it does."""
    if "was cancelled in a block of `undoing()`" in message:
        return "they cancelled their own undoing"
    if refused := REFUSED.search(message):
        if refused[1] in failure_handlers(body):
            return "the `except` block of a failure was cut off"
        if may_drop_cancellation(body):
            return "they dropped a cancellation"
    return None


def _judge(body, seed, faults, expected, counts):
    with _surroundings(body, seed) as outside:
        outside.stalls = Random(f"stalls {seed}") if body.stalls else None
        world = World(body, outside, faults)
        info = outside.loop.run_until_complete(world.play())
    counts.update({"passes": world.passes, "crashes": world.crashes, "deploys": int(bool(outside.deploy))})
    counts["stops for undeclared changes"] += world.stops
    if outside.breaches:
        return outside.breaches[0]
    if body.branches_vary:
        counts[f"{info.state} with varying branches"] += 1
        doubled = {name: times for name, times in outside.delivered.items() if times > 1}
        return (SENT_ONCE, doubled) if doubled else None
    if not info.is_final:
        return ENDS, info.why
    counts["sends"] += len(outside.sent)
    counts["sends whose arguments vary"] += len(body.varying.intersection(outside.sent))
    if wrong := {
        it: outside.delivered[it] for it in (*outside.sent, *outside.delivered) if outside.delivered[it] != 1
    }:
        return SENT_ONCE, wrong
    if body.cancelled_at is not None:
        counts[f"{info.state} after a cancellation"] += 1
    if info.state == "cancelled" and outside.open_sagas and (outside.effects or world.has_had_child):
        return UNDONE, outside.open_sagas
    errors = info.errors
    if body.cancelled_at is not None:  # the failure of a step in any branch then fails the attempt
        errors = [it for it in errors if it.type.startswith(("Invalid", "WorkflowStopped"))]
    if errors and (doubt := _rightful_doubt(body, errors[0].message)):
        counts[f"jobs that stopped, since {doubt}"] += 1
    elif errors:
        counts["jobs that stopped"] += 1
        return NEVER_STOPS, errors[0].message, errors[0].traceback[-600:]
    if expected is None:
        return _judge_output(world, info, None, counts)
    if info.result != expected[0]:
        return RESULT, _difference(expected[0], info.result)
    if outside.effects != expected[1]:
        return EFFECTS, outside.effects ^ expected[1]
    return _judge_output(world, info, expected[2], counts)


def _judge_output(world, info, expected, counts):
    counts.update("marks" if item.is_restart else "items" for item in world.items)
    has_failed_tries = any(node.kind == "retried" for node in nodes_in(world.body.nodes))
    return world.outside.emitted.breach_in(
        world.items,
        is_done=info.state == "done",
        expected=expected,
        may_have_marks=world.faults != "none" or world.stops or has_failed_tries,
    )


def report_of(
    seed, *, is_calm=True, has_new_calls=True, has_sends=False, hides_private=False, has_free_threads=False
):
    body = body_of(seed, is_calm=is_calm, has_new_calls=has_new_calls, has_sends=has_sends)
    body = body._replace(has_free_threads=has_free_threads)
    counts, expected = Counter(), None
    counts["coroutines" if body.is_async else "plain functions"] += 1
    if is_calm:
        result, outside = _as_plain_python(body, seed)
        counts["with a tie" if outside.has_tie else "compared"] += 1
        expected = None if outside.has_tie else (result, outside.effects, outside.emitted.all_items())
    for faults in ("none", "stores") if is_calm else ("any",):
        with private_names_hidden() if hides_private else nullcontext():
            broken = _judge(body, seed, faults, expected, counts)
        if broken:
            return Report(seed, (*broken, f"with the faults {faults!r}"), counts)
    if body.is_async and body.varying:
        faults = "stores" if is_calm else "any"
        if broken := _judge(body._replace(branches_vary=True), seed, faults, None, counts):
            return Report(seed, (*broken, "with varying branches"), counts)
    return Report(seed, (), counts)

"""What a worker's streams do when messages come, and when their time does."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from millpond._core.consumer.record_batch import Reading
from millpond._core.worker.key_order import KeyOrder
from millpond._core.worker.prefetcher import Prefetcher
from millpond._core.worker.tier import Request, Stream
from millpond._transport.worker.streams import WorkerOptions, WorkerStreams
from tests.unit.sdk.core.worker.workers import Loop


async def test_handlers_hear_of_messages_that_become_ready_while_there_is_nothing_to_send() -> None:
    """In order, a message that has failed begins again at its time, whoever looks first."""
    prefetcher = SimpleNamespace(concurrency=1, ready=0, is_hungry=False, pace=0.0)
    told = asyncio.Event()

    def request(_stream, _now):
        prefetcher.ready = 1
        return Request()

    prefetcher.request = request
    connection = SimpleNamespace(loop=asyncio.get_running_loop())
    working = WorkerStreams(connection, prefetcher, ["t"], WorkerOptions("g", "w", order="strict"), told.set)
    requests = working._requests(SimpleNamespace(tier=SimpleNamespace(weight=1.0)))
    assert isinstance(next(requests), bytes), "its name"
    assert next(requests) is None
    assert told.is_set()


def a_pause(*, credit, ready=0, is_ordered=False, has_outcome=True):
    """Return the streams of a worker that handles 200 messages a second, a pause of its one stream, and a
    list that notes each time the stream's writer is woken.
    """
    prefetcher = Prefetcher(1, Reading(), loop=Loop(), wake=lambda: None)
    prefetcher._pace = 200.0
    if has_outcome:
        prefetcher.inbox.messages.append(object())
    stream = Stream(prefetcher.tiers[0], 1, 0.0, credit=credit)
    stream.tier.is_ordered, stream.tier.ready.count = is_ordered, ready
    connection = SimpleNamespace(loop=SimpleNamespace(create_future=lambda: None, time=lambda: 0.0))
    working = WorkerStreams(connection, prefetcher, ["t"], WorkerOptions("g", "w"), lambda: None)
    woken = []
    working._writers[stream] = SimpleNamespace(wake=lambda: woken.append(stream))
    return working, working._pause_between_requests(stream), woken


async def test_a_pause_sets_no_timer_until_there_is_something_to_send():
    working, pause, woken = a_pause(credit=5, has_outcome=False)
    assert next(pause) is None
    working.wake()
    working.wake()
    assert len(woken) == 1
    assert next(pause) == 0.04


async def test_the_pause_is_shortest_if_handlers_would_run_out_of_messages_in_it():
    _, pause, _ = a_pause(credit=0, ready=3)
    assert next(pause) == 0.003


@pytest.mark.parametrize(
    ("credit", "is_ordered", "is_hurried", "pause_s"),
    [(5, False, False, 0.04), (5, False, True, 0.02), (0, False, False, 0.02), (5, True, False, 0.02)],
)
async def test_only_outcomes_on_which_nothing_waits_gather_longer(credit, is_ordered, is_hurried, pause_s):
    working, pause, woken = a_pause(credit=credit, ready=5, is_ordered=is_ordered)
    next(pause)
    working.wake()
    if is_hurried:
        working.hurry()
    assert bool(woken) == is_hurried
    assert next(pause) == pause_s


@pytest.mark.parametrize(
    ("unconfirmed_s", "credit", "has_backlog", "pause_s"),
    [(1.0, 500, False, 0.25), (1.0, 40, False, 0.1), (1.0, 500, True, 0.04), (0.12, 500, False, 0.04)],
)
async def test_the_acks_of_jobs_gather_longer_while_their_broker_is_in_no_hurry(
    unconfirmed_s, credit, has_backlog, pause_s
):
    working, pause, _ = a_pause(credit=credit)
    working.are_acks_idle = True
    (stream,) = working._writers
    stream.tier.request(stream, 0, 0, -unconfirmed_s)
    stream.sent[1] = object()
    stream.tier.request(stream, 0, 0, 0.0)
    stream.tier.has_backlog = has_backlog
    assert next(pause) == pause_s


@pytest.mark.parametrize(("keys", "pauses"), [("ab", True), ("aa", False)])
async def test_requests_do_not_pause_while_a_message_waits_behind_its_key(keys, pauses):
    prefetcher, order = Prefetcher(1, Reading(), loop=Loop(), wake=lambda: None), KeyOrder()
    for offset, key in enumerate(keys):
        order.add(offset, key, None)
    stream = Stream(prefetcher.tiers[0], 1, 0.0, {1: SimpleNamespace(order=order)})
    stream.tier.is_ordered = True
    connection = SimpleNamespace(loop=SimpleNamespace(create_future=lambda: None, time=lambda: 0.0))
    working = WorkerStreams(connection, prefetcher, ["t"], WorkerOptions("g", "w"), lambda: None)
    assert (next(working._pause_between_requests(stream), None) is not None) == pauses


def test_a_worker_waits_longer_for_a_broker_that_has_not_reached_its_last_stream():
    tier = Prefetcher(1, Reading(), loop=Loop(), wake=lambda: None).tiers[0]
    for is_answered, is_given_up in (False, True), (False, False), (True, True), (False, True):
        stream = tier.streams[1] = Stream(tier, 1, 0.0, is_answered=is_answered)
        assert (stream.is_silent(10.0), stream.is_silent(60.0)) == (is_given_up, True)
        tier.lost(stream, 60.0)

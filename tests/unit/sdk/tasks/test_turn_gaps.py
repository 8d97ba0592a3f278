"""How long a replay waits for stored calls that never come, in virtual time."""

from contextlib import closing
from types import SimpleNamespace

from millpond._jobs.history import Entry
from millpond.tasks._steps.concurrency import turns
from millpond.tasks._steps.replay.order import Order
from tests.sim.loop import SimLoop


def test_a_branch_that_is_blocked_at_a_semaphore_delays_the_others_only_once(monkeypatch):
    """Every second outcome belongs to the blocked branch, and followed a minute of work outside steps."""
    monkeypatch.setattr(turns, "tasks_of", lambda _job: {"the blocked branch"})
    steps = {
        n: Entry(str(n), "done", 0, started_ms=60_000, turn=n, after=n - 1, offset_ms=60_000)
        for n in range(1, 101)
    }
    order = Order(SimpleNamespace(steps=steps, expiries={}, waits={}))

    async def replay():
        queue = turns.Turns(
            None, SimpleNamespace(order=order, is_over=False, has_ended=False), loop.create_task
        )
        for turn in range(2, 101, 2):
            order.claim(turn)
            order.deliver(await queue.take(turn))
            queue.release()
        return loop.time()

    with closing(SimLoop(0)) as loop:
        assert 61 <= loop.run_for(replay(), 100) < 70
        assert loop.end() == []

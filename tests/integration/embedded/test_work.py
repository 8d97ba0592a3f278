"""Work queues among processes that are killed."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from millpond import embedded
from tests.integration.embedded.processes import Worker, report


@pytest.mark.proofs
def test_one_process_produces_while_others_that_work_are_killed(directory: Path) -> None:
    """What was produced is handled; what was settled never comes again."""
    random, produced, said = Random(3), list[str](), list[str]()
    with Worker("produce_outside", directory, 0) as producer:
        produced += [producer.line() or "" for _ in range(5)]
        for _ in range(4):
            with Worker("work", directory, -1) as worker:
                said += [worker.line() or "" for _ in range(random.randrange(10, 80))]
                worker.kill()
                said += worker.lines()
        producer.kill()
        produced += producer.lines()
    said += report("work", directory, -1)
    assert {f"begun {number}" for number in produced} <= set(said)
    done: set[str] = set()
    for line in said:
        word, _, number = line.partition(" ")
        assert number not in done, "it was settled"
        if word == "done":
            done.add(number)


def test_a_message_that_kills_its_worker_each_time_becomes_a_dead_letter(directory: Path) -> None:
    with Worker("produce_outside", directory, 0) as producer:
        for _ in range(10):
            producer.line()
    done = []
    for _ in range(3):
        with Worker("work", directory, 4) as worker:
            done += worker.lines()
    done += report("work", directory, 4)
    assert done[-1] == "dead 4 the worker was lost"
    assert {line for line in done[:-1] if line.startswith("done")} >= {
        f"done {number}" for number in range(10) if number != 4
    }
    with embedded.open(directory) as queue:
        assert len(list(queue.dead_letters())) == 1

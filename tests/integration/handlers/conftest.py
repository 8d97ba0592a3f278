"""One way to talk to both kinds of queues, so that each test of handlers runs against both."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from millpond import embedded
from millpond._runner import tasks
from tests.integration.handlers import misbehaving

WAYS = {
    "loop": (misbehaving.asynchronous, {}),
    "threads": (misbehaving.plain, {}),
    "processes": (misbehaving.plain, {"run_in": "process"}),
    "loops in processes": (misbehaving.asynchronous, {"run_in": "process", "processes": 2}),
    "threads in processes": (misbehaving.plain, {"run_in": "process", "processes": 2}),
}


class Place:
    """A queue, with the notes of its handlers."""

    def __init__(self, directory: Path, produce, worker, letters) -> None:
        self.worker = worker
        self._produce = produce
        self._letters = letters
        self._notes = directory / "notes"
        self._notes.touch()
        self._sent = 0

    def send(self, do: str, **more: object) -> int:
        self._sent += 1
        self._produce(json.dumps({"id": self._sent, "do": do, "notes": str(self._notes)} | more).encode())
        return self._sent

    def notes(self, kind: str) -> dict[int, list]:
        """By job. None has two of a kind."""
        lines = self._notes.read_text().split("\n")[:-1]
        found = [(job, rest) for job, of, *rest in map(json.loads, lines) if of == kind]
        assert len(dict(found)) == len(found)
        return dict(found)

    def done(self) -> dict[int, list]:
        """Attempt and process of good jobs. One that was killed with another job may have run twice."""
        lines = self._notes.read_text().split("\n")[:-1]
        return {job: rest for job, of, *rest in map(json.loads, lines) if of == "done"}

    def dead(self) -> dict[int, str]:
        """The reasons of dead letters, by job."""
        letters = self._letters()
        return {
            json.loads(each.value)["id"]: each.headers["millpond-dead-reason"].decode() for each in letters
        }

    @contextmanager
    def running(self, handler, options: dict | None = None, **of_worker: object) -> Iterator:
        """A worker whose `run` has to last until the end of the block."""
        ends = []

        def run() -> None:
            try:
                ends.append(worker.run(handler, 0.0, **options or {}))
            except BaseException as error:  # the test fails with it
                ends.append(error)

        with self.worker(**{"retries": []} | of_worker) as worker:
            thread = threading.Thread(target=run)
            thread.start()
            try:
                yield worker
                assert ends == []
            finally:
                misbehaving.LET_GO.set()
                worker.close()
                thread.join()
        assert ends == [None]


@pytest.fixture(params=["cluster", "embedded"])
def place(request, tmp_path: Path, monkeypatch) -> Iterator[Place]:
    monkeypatch.setattr(tasks, "STUBBORN_SECONDS", 0.5)
    misbehaving.LET_GO.clear()
    misbehaving.STARTED.clear()
    with ExitStack() as stack:
        if request.param == "embedded":
            queue = stack.enter_context(embedded.open(tmp_path / "queue", partitions=1))
            yield Place(
                tmp_path,
                lambda value: queue.produce(None, value),
                lambda **options: queue.worker("g", **options),
                lambda: list(queue.dead_letters()),
            )
            return
        client = stack.enter_context(request.getfixturevalue("millpond_cluster").sync_client())
        topic, producer = request.getfixturevalue("millpond_topic"), client.producer()
        client.admin.create_topic(topic, partitions=1)

        def letters() -> list:
            if f"{topic}.dlq" not in [each.name for each in client.admin.list_topics()]:
                return []
            with client.consumer(f"{topic}.dlq", stop="end") as consumer:
                return list(consumer)

        yield Place(
            tmp_path,
            lambda value: producer.send(topic, value),
            lambda **options: client.worker(topic, group=topic, **options),
            letters,
        )

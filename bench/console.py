"""The routes of the console, with 2,000 topics and with a million dead letters or jobs, on one broker."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final

import millpond.sync
from bench.metadata import Row, row
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.support.gateway import Gateway, running

TOPICS: Final = 2000
QUEUES: Final = 200
LETTERS: Final = 1_000_000
KINDS: Final = 10
"""How many kinds of failures the dead letters have, in turn."""
BATCH: Final = 2000


def _timed(gateway: Gateway, path: str, method: str = "GET") -> tuple[Any, float]:
    began = time.perf_counter()
    return gateway.ok(method, path), 1000 * (time.perf_counter() - began)


def _request(gateway: Gateway, path: str) -> Row:
    return row(path, "ms", [_timed(gateway, path)[1] for _ in range(3)])


def _steps(
    gateway: Gateway, name: str, path: str, method: str = "GET", total: int = LETTERS
) -> Iterator[Row]:
    answers = [_timed(gateway, path, method)]
    while (after := answers[-1][0]["next"]) is not None:
        answers.append(_timed(gateway, f"{path}&after={after}", method))
    assert sum(answer["scanned"] for answer, _ in answers) == total, "each was looked at once"
    yield row(f"{name}: one step", "ms", [ms for _, ms in answers])
    yield row(f"{name}: all steps", "s", [sum(ms for _, ms in answers) / 1000])


def many_topics() -> Iterator[Row]:
    """Lists and overviews of 2,000 topics with a message each, of which 200 have a queue."""
    with (
        LocalCluster() as cluster,
        running(cluster.bootstrap) as gateway,
        millpond.sync.connect(cluster.bootstrap) as client,
    ):
        for number in range(TOPICS):
            client.admin.create_topic(f"t{number}", partitions=1)
        for number in range(QUEUES):
            client.admin.alter_queue(f"t{number}", "g")
        with client.producer() as producer:
            for number in range(TOPICS):
                producer.send(f"t{number}", b"v")
        for path in ("summaries/topics", "summaries/queues", "attention", "history", "brokers"):
            yield _request(gateway, f"/v1/{path}")


def many_letters() -> Iterator[Row]:
    """Pages, groups and a retry of a million dead letters, which are written as brokers write them."""
    with (
        LocalCluster() as cluster,
        running(cluster.bootstrap) as gateway,
        millpond.sync.connect(cluster.bootstrap) as client,
    ):
        for topic in ("jobs", "jobs.dlq"):
            client.admin.create_topic(topic, partitions=1)
        client.admin.alter_queue("jobs", "g")
        with client.producer() as producer:
            for start in range(0, LETTERS, BATCH):
                headers = [_headers(offset) for offset in range(start, start + BATCH)]
                producer.send_many("jobs.dlq", [b"x" * 100] * BATCH, headers=headers)
        queue = "/v1/queues/jobs"
        for path in (f"{queue}/search", f"{queue}/search?id=jobs.dlq-0-17", "/v1/topics/jobs.dlq/messages"):
            yield _request(gateway, path)
        failure = gateway.ok("GET", f"{queue}/search")["messages"][0]["failure"]
        yield from _steps(gateway, "grouping", f"{queue}/failures?group=g")
        yield from _steps(
            gateway, "retrying one in ten", f"{queue}/bulk?action=retry&failure={failure}", "POST"
        )
        for path in (f"{queue}/search?state=ready", "/v1/attention"):
            yield _request(gateway, path)


def many_jobs(jobs: int = LETTERS) -> Iterator[Row]:
    """Cancelling every tenth of a million queued jobs by a filter."""
    with (
        LocalCluster() as cluster,
        running(cluster.bootstrap) as gateway,
        closing(App("shop", bootstrap=cluster.bootstrap)) as app,
    ):

        @app.task(name="mail")
        def mail(tenant: str) -> None: ...

        for _ in range(jobs // BATCH):
            mail.enqueue_many([(f"tenant-{number % KINDS}",) for number in range(BATCH)])
        path = "/v1/apps/shop/bulk?action=cancel&state=queued&text=tenant-0"
        yield from _steps(gateway, "cancelling one in ten", path, "POST", jobs)
        left = gateway.ok("GET", "/v1/apps/shop/counts?limit=1")["counts"]["queued"]
        assert left == jobs - jobs // KINDS, "the others stay"


def _headers(offset: int) -> dict[str, bytes]:
    facts = {"group": "g", "topic": "jobs", "partition": 0, "offset": offset, "attempts": 1}
    facts["reason"] = f"Error{offset % KINDS}: user {offset}"
    return {f"millpond-dead-{name}": str(value).encode() for name, value in facts.items()}


LONG_SECTIONS = {"console-topics": many_topics, "console-letters": many_letters, "console-jobs": many_jobs}

"""A cluster and a gateway, and what a block of code costs on them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any, Final, NamedTuple

from bench.idle import processor_seconds
from millpond.testing import LocalCluster
from tests.support.gateway import running

SAMPLE_SECONDS: Final = 1.1
"""Brokers sample their count of requests once a second."""
WAIT_SECONDS: Final = 120.0
CALLS: Final = 20
"""How often a call is repeated whose cost should not depend on the size."""


class Cost(NamedTuple):
    """What one item costs."""

    cpu_ms: float
    requests: float


class Stage:
    """What the rows of one group and size share. `stack` stops it."""

    def __init__(self, stack: ExitStack, brokers: int) -> None:
        self.cluster: Final = stack.enter_context(LocalCluster(brokers))
        self.client: Final = stack.enter_context(self.cluster.sync_client(timeout=WAIT_SECONDS))
        self.admin: Final = self.client.admin
        self.producer: Final = stack.enter_context(self.client.producer())
        ports = ("--kafka", "127.0.0.1:0", "--mqtt", "127.0.0.1:0")
        self.gateway: Final = stack.enter_context(running(self.cluster.bootstrap, *ports))
        self.costs: Final[dict[str, Cost]] = {}
        self._brokers = brokers

    @contextmanager
    def timed(self, row: str, items: int) -> Iterator[None]:
        """Measure a block that handles this many items."""
        requests_before = self._requests()
        began = _cpu_seconds()
        yield
        cpu_ms = 1000 * (_cpu_seconds() - began)
        self.costs[row] = Cost(cpu_ms / items, (self._requests() - requests_before) / items)

    def repeat(self, row: str, call: Callable[[], object]) -> None:
        """Measure a call that must return something true. Its first use, which fills caches, is left out."""
        assert call(), row
        with self.timed(row, CALLS):
            assert all(call() for _ in range(CALLS)), row

    def topic(self, name: str, **config: str) -> str:
        """Create a topic with 12 partitions."""
        self.admin.create_topic(name, partitions=12, config=config)
        return name

    def command(self, *arguments: str, lines: bytes = b"") -> bytes:
        """Run the command line, and return its output."""
        command = [sys.executable, "-m", "millpond", *arguments, "-b", self.cluster.bootstrap]
        return subprocess.run(
            command, input=lines, capture_output=True, check=True, timeout=WAIT_SECONDS
        ).stdout

    @contextmanager
    def http(self) -> Iterator[Callable[..., Any]]:
        """Yield a function that calls the gateway on one connection, and returns the JSON of its response."""
        with closing(self.gateway.connect()) as connection:

            def call(method: str, path: str, body: object = None) -> Any:
                data = None if body is None else json.dumps(body)
                connection.request(method, path, data, {"Content-Type": "application/json"})
                response = connection.getresponse()
                found = json.loads(response.read() or b"null")
                assert response.status < 300, found
                return found

            yield call

    def _requests(self) -> float:
        time.sleep(SAMPLE_SECONDS)
        total = 0.0
        for broker in range(self._brokers):
            url = f"http://{self.cluster.http_address(broker)}/metrics"
            with urllib.request.urlopen(url, timeout=WAIT_SECONDS) as page:
                lines = page.read().splitlines()
            total += sum(
                float(it.split()[-1]) for it in lines if it.startswith(b"millpond_client_requests_total")
            )
        return total


def _cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, including commands that have ended."""
    times = os.times()
    return processor_seconds(os.getpid()) + times.children_user + times.children_system

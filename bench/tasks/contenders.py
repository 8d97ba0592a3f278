"""The systems that take part. Another one is another row of `CONTENDERS`."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple

from bench.compare import processes, systems
from bench.compare.settings import Setting
from bench.compare.slow_disk import Speed, slowed
from bench.compare.system import Server, Skipped

Environment = dict[str, str]
APPS: Final = "bench.tasks.apps"


class Servers:
    """Starts the servers of one contender. They sync before they acknowledge, and end with the stack."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.versions: dict[str, str] = {}
        self.python_path = [str(Path(__file__).parents[2])]
        """Where callers and workers find their libraries, before the installed ones."""
        self._directory = directory
        self._stack = stack

    def millpond(self, brokers: int = 1, name: str = "millpond") -> str:
        return self._start(name, brokers).address["bootstrap"]

    def redis(self) -> str:
        return f"redis://127.0.0.1:{self._start('Redis').address['port']}"

    def rabbitmq(self) -> str:
        return f"amqp://127.0.0.1:{self._start('RabbitMQ').address['port']}"

    def _start(self, name: str, nodes: int = 1) -> Server:
        place = Path(tempfile.mkdtemp(dir=self._directory))
        server = systems.load(name).serve(place, Setting(nodes=nodes), self._stack)
        self.versions[name] = server.version
        self.python_path += server.python_path
        return server


class Contender(NamedTuple):
    """A framework on its servers."""

    framework: str
    """The name of its package, and of its application in `apps/`."""
    serve: Callable[[Servers], Environment]
    """Starts the servers, and returns the variables by which the application finds them."""
    worker: str
    """The command of a worker, after `python -m`."""
    workers: int = 1
    """How often that command runs."""

    @property
    def app(self) -> str:
        return f"{APPS}.with_{self.framework}"


class Started(NamedTuple):
    """A contender whose servers and workers run."""

    app: str
    environment: Environment
    versions: dict[str, str]
    server_pids: set[int]
    worker_pids: set[int]
    disk: Speed


def start(contender: Contender, directory: Path, stack: ExitStack, sync_ms: float = 0.0) -> Started:
    """Start its servers and workers, which end with the stack. Raises Skipped."""
    try:
        version = metadata.version(contender.framework)
    except metadata.PackageNotFoundError:
        raise Skipped(f"{contender.framework} is not installed: make bench BENCH=tasks installs it") from None
    servers, before = Servers(directory, stack), processes.children(os.getpid())
    with slowed(Path(tempfile.mkdtemp(dir=directory)), sync_ms) as disk:
        environment = contender.serve(servers)
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, (*servers.python_path, os.getenv("PYTHONPATH"))))
    server_pids = processes.children(os.getpid()) - before
    for _ in range(contender.workers):
        log = Path(tempfile.mkdtemp(dir=directory), "worker.log")
        stack.enter_context(
            processes.running((sys.executable, "-m", *contender.worker.split()), log, environment)
        )
    worker_pids = processes.children(os.getpid()) - before - server_pids
    versions = {contender.framework: version} | servers.versions
    return Started(contender.app, environment, versions, server_pids, worker_pids, disk)


def _on_millpond(servers: Servers, brokers: int = 1, name: str = "millpond") -> Environment:
    return {"MILLPOND_BOOTSTRAP": servers.millpond(brokers, name)}


def _on_our_transport(servers: Servers) -> Environment:
    return dict.fromkeys(("BROKER", "BACKEND"), f"millpond://{servers.millpond()}")


def _on_redis(servers: Servers) -> Environment:
    return dict.fromkeys(("BROKER", "BACKEND"), servers.redis())


def _on_rabbitmq(servers: Servers) -> Environment:
    """RabbitMQ cannot keep results by id, so they are in Redis."""
    return {"BROKER": servers.rabbitmq(), "BACKEND": servers.redis()}


# The others' workers have the fastest options that were tried on two cores. None logs a line for each job.
_MILLPOND: Final = f"millpond tasks run {APPS}.with_millpond:app"
_CELERY: Final = (
    f"celery --app {APPS}.with_celery worker --pool solo "
    "--without-gossip --without-mingle --without-heartbeat"
)
_DRAMATIQ: Final = f"dramatiq {APPS}.with_dramatiq --processes 2 --threads 8"

OURS: Final = "millpond"
CONTENDERS: Final = {
    OURS: Contender("millpond", _on_millpond, _MILLPOND),
    "Celery on millpond": Contender("celery", _on_our_transport, _CELERY, workers=2),
    "Celery on Redis": Contender("celery", _on_redis, _CELERY, workers=2),
    "Celery on RabbitMQ": Contender("celery", _on_rabbitmq, _CELERY, workers=2),
    "Dramatiq on Redis": Contender("dramatiq", _on_redis, _DRAMATIQ),
    "millpond, three brokers": Contender("millpond", partial(_on_millpond, brokers=3), _MILLPOND),
}
YARDSTICKS: Final = {
    "earlier": Contender("millpond", partial(_on_millpond, name="earlier"), _MILLPOND),
    "earlier, three brokers": Contender(
        "millpond", partial(_on_millpond, brokers=3, name="earlier"), _MILLPOND
    ),
}
"""An earlier release of this product."""

PEERS: Final = ("Dramatiq on Redis", "Celery on Redis")
_USUAL: Final = ("earlier", OURS, "Dramatiq on Redis", "millpond, three brokers")
PUBLISHED: Final = {
    "many": (*_USUAL, "earlier, three brokers"),  # Celery would take half a minute for each round
    "each": (*_USUAL, "Celery on Redis"),
    "alone": (*_USUAL, "Celery on Redis"),
}
"""The works of `make figures`, and their contenders."""
TITLES: Final = {
    "many": "jobs, 1,000 per call",
    "each": "jobs, one per call",
    "alone": "latency from `enqueue` to result",
}

"""The pytest plugin, with fixtures for a shared cluster, for unused topic names, and for tasks in memory.

It is installed with the package (entry point `pytest11`), so pytest imports this module in every project of
the environment. For that reason it imports only pytest and the standard library until a test uses a fixture.
"""

from __future__ import annotations

import re
import sys
import uuid
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from millpond.testing.cluster import LocalCluster
    from millpond.testing.tasks import TasksInMemory

_NAME_CHARACTERS_MAX = 100
"""The most characters of a test's name in a topic's name. 249 are allowed, but would be unreadable."""


def pytest_unconfigure() -> None:
    """Keep the process from reporting, at its exit, records that tests have lost on purpose."""
    if (at_exit := sys.modules.get("millpond._runtime.at_exit")) is not None:
        at_exit.forgive()


@pytest.fixture(scope="session")
def millpond_cluster() -> Iterator[LocalCluster]:
    """A millpond.testing.LocalCluster of one broker, which all tests of the session share.

    Its data are removed at the end. Use `millpond_topic` for topic names, and a LocalCluster of your own for
    tests that kill or restart brokers. To configure this cluster, define a fixture of the same name in your
    conftest.py.
    """
    from millpond.testing.cluster import LocalCluster  # noqa: PLC0415 - see above

    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def millpond_topic(request: pytest.FixtureRequest) -> str:
    """An unused topic name that contains the name of the test. The test creates the topic itself."""
    readable = re.sub(r"[^A-Za-z0-9_-]+", "-", request.node.name).strip("-_")[:_NAME_CHARACTERS_MAX]
    return f"{readable or 'topic'}-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def millpond_tasks() -> Iterator[TasksInMemory]:
    """Keeps the jobs of all apps in memory, with a clock of the test's own. `drain()` runs them."""
    from millpond.testing.tasks import TasksInMemory  # noqa: PLC0415 - see above

    with TasksInMemory() as tasks:
        yield tasks

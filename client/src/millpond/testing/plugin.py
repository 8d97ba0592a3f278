"""The pytest plugin, with fixtures for a shared cluster, fresh topics and in-memory tasks.

The plugin is installed with the package (entry point `pytest11`), so pytest imports this module for every
project in the environment. It therefore imports only pytest and the standard library until a test uses a
fixture.
"""

from __future__ import annotations

import re
import sys
import uuid
from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from millpond.testing._environment import ClusterEnvironment

if TYPE_CHECKING:
    from millpond.testing.cluster import LocalCluster
    from millpond.testing.tasks import TasksInMemory

_NAME_CHARACTERS_MAX = 100
"""The most characters of a test's name in a topic's name. 249 are allowed, but would be unreadable."""


def pytest_configure(config: pytest.Config) -> None:
    """Keep clients without an address away from the real cluster."""
    config.pluginmanager.register(ClusterEnvironment())


def pytest_unconfigure() -> None:
    """Suppress the exit-time report of undelivered records, which tests may lose on purpose."""
    if (at_exit := sys.modules.get("millpond._runtime.at_exit")) is not None:
        at_exit.forgive()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Generator[None, Any, None]:
    """Tell the reader of a failed test that bodies were replayed, which may be the cause."""
    report = (yield).get_result()
    tasks = sys.modules.get("millpond.testing.tasks")
    if tasks is None:
        return
    if report.failed and tasks._replayed:  # noqa: SLF001 - it is not for programs
        report.sections.append(("millpond replays", tasks._replay_advice(tasks._replayed)))  # noqa: SLF001 - as above
    if report.when == "teardown":
        tasks._replayed.clear()  # noqa: SLF001 - as above


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_teardown() -> Generator[None, object, None]:
    """Forget a test's jobs. Under pytest-django, they are in memory even without our fixture."""
    yield
    if (django_tests := sys.modules.get("millpond.django._tests")) is not None:
        django_tests.forget_jobs()


@pytest.fixture(scope="session")
def millpond_cluster() -> Iterator[LocalCluster]:
    """A single-broker `millpond.testing.LocalCluster` shared by all tests in the session.

    From its start to its end, `millpond.connect()` connects to this cluster: its address,
    credentials and TLS settings replace those that pytest inherited from the environment.

    Its data is removed when the session ends. Use `millpond_topic` for topic names. Tests that kill or
    restart brokers should create their own `LocalCluster`. To configure this cluster, define a fixture with
    the same name in your `conftest.py`.
    """
    from millpond.testing.cluster import LocalCluster  # noqa: PLC0415 - see above

    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def _millpond_secured_cluster() -> Iterator[LocalCluster]:
    """The cluster of `millpond_tenant`. Only one that requires credentials has tenants."""
    from millpond.testing.cluster import LocalCluster  # noqa: PLC0415 - see above

    with LocalCluster(config={"security.required": True}) as cluster:
        yield cluster


@pytest.fixture
def millpond_tenant(_millpond_secured_cluster: LocalCluster) -> Iterator[LocalCluster]:
    """A `millpond.testing.LocalCluster` on which a program's fixed names mean fresh topics and groups.

    Use it instead of `millpond_cluster`. The tests share one broker, and each gets an empty tenant there.
    During the test, the cluster's own clients and `millpond.connect()` connect as a member of that tenant,
    even in a subprocess. Its topics are deleted after the test.
    """
    from millpond.errors import InvalidRequest, UnknownTopic  # noqa: PLC0415 - see above

    cluster = _millpond_secured_cluster
    name = f"test-{uuid.uuid4().hex[:12]}"
    tenant = f"tenant:{name}"
    resources = ("topic:*", "group:*", "cluster")
    with cluster.sync_client() as client, pytest.MonkeyPatch.context() as patch:
        admin = client.admin
        token = admin.create_token(name)
        admin.add_members(tenant, name)
        for resource in resources:
            admin.add_rule(tenant, "administer", resource)
        patch.setattr(cluster, "_tenant_token", token)
        yield cluster
        for topic in admin.list_topics():
            if topic.name.startswith(f"{name}."):
                # It may have gone with its main topic, or hold unfinished jobs. No later test sees it.
                with suppress(UnknownTopic, InvalidRequest):
                    admin.delete_topic(topic.name)
        for resource in resources:
            admin.remove_rule(tenant, "administer", resource)
        admin.revoke_token(token)
        admin.remove_members(tenant, name)


@pytest.fixture
def millpond_topic(request: pytest.FixtureRequest) -> str:
    """A unique topic name that includes the test's name. The test must create the topic itself."""
    readable = re.sub(r"[^A-Za-z0-9_-]+", "-", request.node.name).strip("-_")[:_NAME_CHARACTERS_MAX]
    return f"{readable or 'topic'}-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def millpond_tasks() -> Iterator[TasksInMemory]:
    """An in-memory backend for the jobs of all apps, with a clock that the test controls.

    Call `drain()` to run the enqueued jobs. Without `millpond_cluster`, `connect()` needs an address.
    A job's body is replayed after each step, unless you set `millpond_tasks.replay = False`.
    """
    from millpond.testing.tasks import TasksInMemory  # noqa: PLC0415 - see above

    with TasksInMemory() as tasks:
        yield tasks

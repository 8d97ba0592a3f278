"""Code that connects by itself reaches `millpond_cluster`, and not the cluster in pytest's environment."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import ROOT, blocks

pytest_plugins = ["pytester"]

INI = """
[pytest]
addopts = -p no:cacheprovider -p no:schemathesis -p no:asyncio
"""

SECURED = """
import pytest
from millpond.testing import LocalCluster

@pytest.fixture(scope="session")
def millpond_cluster():
    with LocalCluster(secure=True, config={"security.required": True}) as cluster:
        yield cluster
"""

PRELUDE = """
import os, subprocess, sys
import pytest
import millpond.sync

def variables():
    return {name: value for name, value in os.environ.items() if name.startswith(("MILLPOND_", "CELERY_"))}

INHERITED = variables()

def create(topic, **options):
    with millpond.sync.connect(**options) as client:
        client.admin.create_topic(topic)

def topics(cluster):
    with cluster.sync_client() as client:
        return {topic.name for topic in client.admin.list_topics()}
"""


@pytest.fixture(scope="module")
def live() -> Iterator[LocalCluster]:
    with LocalCluster(secure=True, config={"security.required": True}) as made:
        yield made


@pytest.fixture
def project(
    pytester: pytest.Pytester, live: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> Iterator[pytest.Pytester]:
    """A project whose shell has access to `live`. It may create only topics there whose names say so."""
    for name in set(os.environ) & {"PYTEST_PLUGINS", "PYTEST_DISABLE_PLUGIN_AUTOLOAD"}:
        monkeypatch.delenv(name)
    monkeypatch.setenv("MILLPOND_BOOTSTRAP", live.bootstrap)
    monkeypatch.setenv("MILLPOND_FROM", live.bootstrap)
    monkeypatch.setenv("MILLPOND_TLS", "1")
    monkeypatch.setenv("MILLPOND_CA", str(live.ca))
    monkeypatch.setenv("MILLPOND_TOKEN", str(live.admin_token))
    monkeypatch.setenv(
        "CELERY_BROKER_URL", f"millpond://:{live.admin_token}@{live.bootstrap}/shop?ca={live.ca}"
    )
    pytester.makeini(INI)
    yield pytester
    with live.sync_client() as client:
        assert [topic.name for topic in client.admin.list_topics() if "live" not in topic.name] == []


def run(project: pytest.Pytester, tests: str, *arguments: str) -> None:
    Path(project.path, "test_it.py").write_text(PRELUDE + tests)
    result = project.runpytest_subprocess(*arguments, timeout=100)
    result.assert_outcomes(passed=tests.count("def test_"))


SCOPES = """
@pytest.fixture(scope="session")
def wide(millpond_cluster):
    create("setup")
    yield
    create("teardown")  # after the last test, which does not use the cluster

@pytest.fixture(scope="module")
def dynamic(request):
    return [request.getfixturevalue("millpond_cluster")]

def test_before():
    assert variables() == INHERITED

def test_a_wide_fixture(wide, millpond_cluster):
    assert "setup" in topics(millpond_cluster)
    assert "MILLPOND_FROM" not in os.environ

def test_a_subprocess(millpond_cluster):
    subprocess.run([sys.executable, "-m", "millpond", "topic", "create", "child"], check=True)
    assert "child" in topics(millpond_cluster)

def test_a_lookup(request):
    cluster = request.getfixturevalue("millpond_cluster")
    assert os.environ["MILLPOND_BOOTSTRAP"] == cluster.bootstrap

def test_a_fixture_that_looks_it_up(dynamic):
    create("first")

def test_that_fixture_again(dynamic):
    create("again")

"""


@pytest.mark.parametrize("arguments", [(), ("-n", "2")], ids=["one process", "xdist"])
def test_the_environment_is_the_fixtures_from_its_start_to_its_end(
    project: pytest.Pytester, arguments: tuple[str, ...]
) -> None:
    run(project, SCOPES, *arguments)


PRECEDENCE = """
from millpond.errors import InvalidConfig, Unauthenticated
from millpond.testing import LocalCluster

@pytest.fixture(scope="class")
def cleared():
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("MILLPOND_BOOTSTRAP")
        yield

def test_the_own_ca_and_token(millpond_cluster):
    create("secured")
    with pytest.raises(Unauthenticated):
        create("anonymous", token="")
    with LocalCluster() as plain:
        assert topics(plain) == set()

def test_an_argument(millpond_cluster):
    ca, token = INHERITED["MILLPOND_CA"], INHERITED["MILLPOND_TOKEN"]
    create("live-on-purpose", bootstrap=INHERITED["MILLPOND_BOOTSTRAP"], ca=ca, token=token)

def test_a_user_set_after(monkeypatch, millpond_cluster):
    monkeypatch.setenv("MILLPOND_USER", "nobody")
    monkeypatch.setenv("MILLPOND_PASSWORD", "wrong")
    with pytest.raises(InvalidConfig):
        create("ambiguous")
    monkeypatch.delenv("MILLPOND_TOKEN_FILE")
    with pytest.raises(Unauthenticated):
        create("after")

def test_a_token_set_after(monkeypatch, millpond_cluster):
    create("restored")
    monkeypatch.setenv("MILLPOND_TOKEN", INHERITED["MILLPOND_TOKEN"])
    with pytest.raises(Unauthenticated):
        create("foreign")

@pytest.mark.usefixtures("cleared")
class TestCleared:
    def test_with(self, millpond_cluster):
        assert os.environ["MILLPOND_BOOTSTRAP"] == millpond_cluster.bootstrap
"""


def test_a_secured_cluster_supplies_credentials_and_those_of_a_test_win(project: pytest.Pytester) -> None:
    project.makeconftest(SECURED)
    run(project, PRECEDENCE)


APPS = """
import millpond.celery, millpond.testing
from celery import Celery
from millpond.errors import UnknownJob
from millpond.tasks import App

app, celery, jobs = App("live"), Celery(broker="millpond:///live"), []

@pytest.fixture
def millpond_cluster():
    with millpond.testing.LocalCluster() as cluster:
        yield cluster

@app.task
def greet():
    pass

def test_before(monkeypatch):
    jobs.append(greet.enqueue().id)
    monkeypatch.delenv("CELERY_BROKER_URL")
    celery.send_task("greet")

def test_with_the_cluster(millpond_cluster):
    with pytest.raises(UnknownJob):
        app.job(jobs[0]).info()
    celery.send_task("greet")
    Celery().send_task("greet")  # to CELERY_BROKER_URL
    assert {"live.queue-celery", "shop.queue-celery"} <= topics(millpond_cluster)

def test_after():
    assert app.job(jobs[0]).info().id == jobs[0]
"""


def test_task_apps_and_celery_follow_the_environment(project: pytest.Pytester) -> None:
    run(project, APPS)


@pytest.mark.everyday
def test_the_fastapi_application_of_the_guide_connects_to_the_fixture(project: pytest.Pytester) -> None:
    for _, code, _ in blocks((ROOT / "docs/streams/testing.md").read_text(), "py"):
        if code.startswith("# "):
            (project.path / code.split()[1]).write_text(code)
    project.runpytest_subprocess(timeout=100).assert_outcomes(passed=1)


LOADS_DOTENV = """
from millpond.errors import InvalidConfig

def load():
    os.environ.update(INHERITED)

@pytest.fixture
def overriding():
    load()

def test_with_tasks_alone(millpond_tasks):
    with pytest.raises(InvalidConfig):
        create("from a task")
    command = [sys.executable, "-m", "millpond", "topic", "create", "child", "--timeout", "1"]
    assert subprocess.run(command).returncode

def test_that_loads_it(millpond_cluster):
    load()
    with pytest.raises(InvalidConfig):
        create("loaded")

def test_the_next(millpond_cluster):
    create("next")
    assert topics(millpond_cluster) == {"next"}

def test_whose_fixture_loads_it(millpond_cluster, overriding):
    subprocess.run([sys.executable, "-m", "millpond", "topic", "create", "child"])
"""


def test_the_real_address_is_replaced_or_rejected(project: pytest.Pytester) -> None:
    Path(project.path, "test_it.py").write_text(PRELUDE + LOADS_DOTENV)
    project.runpytest_subprocess(timeout=100).assert_outcomes(passed=3, failed=1)

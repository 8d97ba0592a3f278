"""Small programs that do the same on millpond as on a real Redis, which $REDIS_SERVER names."""

import gc
import itertools
import os
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from celery import group, version_info
from celery.app.task import Context
from kombu import Connection, Exchange, Producer, Queue

from millpond.errors import InvalidConfig
from tests.integration.celery.calls import result, task
from tests.integration.celery.chord_bodies import bodies
from tests.integration.celery.project import make_app
from tests.integration.celery.receiving import receive
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.foreign

SOLO = "--pool=solo", "--without-mingle", "--without-gossip"
WITH_REDIS = [
    pytest.mark.skipif("REDIS_SERVER" not in os.environ, reason="make celery has a Redis"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::ResourceWarning"),  # of its client
]


@pytest.fixture(scope="module", params=["millpond", pytest.param("judge", marks=WITH_REDIS)])
def urls(request, millpond_cluster, tmp_path_factory):
    """Yields addresses that are apart from each other."""
    if request.param == "millpond":
        yield (f"millpond://{millpond_cluster.bootstrap}/like{number}" for number in itertools.count())
        return
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def answers():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [os.environ["REDIS_SERVER"], "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path_factory.mktemp("redis")) as server:
        try:
            block_until(answers)
            yield (f"redis://127.0.0.1:{port}/{number}" for number in range(16))
            gc.collect()  # results unsubscribe when they are collected
        finally:
            server.kill()


@pytest.fixture
def url(urls):
    return next(urls)


@pytest.fixture(scope="module")
def rpc_url(urls, with_worker):
    """The address of a worker with the backend `rpc://`."""
    with with_worker(*SOLO, url=(url := next(urls)), result_backend="rpc://"):
        yield url


@pytest.fixture
def rpc(rpc_url):
    with make_app(rpc_url, result_backend="rpc://") as app:
        yield app


@pytest.mark.gate
def test_rpc_keeps_results_that_are_ready_before_the_first_get(rpc, tmp_path):
    results = [task(rpc, "echo", number).delay() for number in range(6)]
    task(rpc, "touch", str(tmp_path / "done")).delay()
    block_until((tmp_path / "done").exists)
    assert [each.get(timeout=WAIT_SECONDS) for each in reversed(results)] == [5, 4, 3, 2, 1, 0]
    assert result(group([task(rpc, "echo", number) for number in range(3)], app=rpc)) == [0, 1, 2]


def test_rpc_shows_states_to_a_caller_that_polls(rpc, tmp_path):
    running = task(rpc, "report_and_wait_for", str(tmp_path / "go")).delay()
    block_until(lambda: running.state == "WAITING")
    assert running.state == "WAITING"
    (tmp_path / "go").touch()
    # On Redis, a poll that meets the result puts the older state back behind it, and the result is lost.
    task(rpc, "touch", str(tmp_path / "done")).apply_async(ignore_result=True)
    block_until((tmp_path / "done").exists)
    block_until(running.ready)
    assert running.get(timeout=WAIT_SECONDS) == "seen"


def test_rpc_serves_a_thread_for_each_request_and_leaves_nothing(rpc, admin):
    def ask(count):
        with ThreadPoolExecutor(count) as threads:
            return list(threads.map(lambda number: result(task(rpc, "echo", number)), range(count)))

    def kept():
        threads = {each for each in threading.enumerate() if each.name.startswith("millpond")}
        return threads | {each.name for each in admin.list_topics() if each.name.startswith("like")}

    assert ask(1) == [0]
    before = kept()
    assert [ask(1) for _ in range(6)] == [[0]] * 6
    assert ask(8) == list(range(8))
    assert kept() <= before


@pytest.mark.gate
def test_a_prefix_keeps_tasks_bindings_and_results_apart(url):
    def app_of(prefix):
        options = {"global_keyprefix": prefix}
        return make_app(url, broker_transport_options=options, result_backend_transport_options=options)

    with app_of("staging:") as staging, app_of("production:") as production, app_of("") as plain:
        with staging.connection() as connection:
            Queue("celery", Exchange("orders"), "new")(connection.default_channel).declare()
        route = {"exchange": "orders", "routing_key": "new", "ignore_result": True}
        staging.send_task("mail", ["bound"], **route)
        drops_silently = url.startswith("redis")
        with nullcontext() if drops_silently else pytest.raises(InvalidConfig, match="routing_key"):
            production.send_task("mail", ["bound"], **route)
        production.send_task("mail", ["real"], ignore_result=True)
        assert [bodies(app) for app in (plain, staging, production)] == [[], ["bound"], ["real"]]
        production.backend.mark_as_done("id", 7)
        assert [app.backend.get_state("id") for app in (staging, production)] == ["PENDING", "SUCCESS"]


def test_tasks_in_a_queue_with_auto_delete_run_whenever_they_were_sent(url, with_worker):
    routes = {"queue": "passing"}, {"queue": "alerts", "routing_key": "alert.fire"}
    with make_app(url) as app:
        early = [task(app, "echo", "early", **route).delay() for route in routes]
        with with_worker(*SOLO, url=url):
            assert [each.get(timeout=WAIT_SECONDS) for each in early] == ["early"] * 2
            assert [result(task(app, "echo", "late", **route)) for route in routes] == ["late"] * 2


@pytest.mark.parametrize("durable", [False, True])
def test_a_bound_queue_with_auto_delete_has_what_was_sent_to_its_name(url, durable):
    queue = Queue("notes", Exchange("office"), "note", durable=durable, auto_delete=True)
    with Connection(url, connect_timeout=WAIT_SECONDS) as connection, connection.clone() as other:
        queue(connection.default_channel).declare()
        Producer(other).publish(1, routing_key="notes")
        assert receive(connection, queue, 1, no_ack=True)[0].payload == 1


@pytest.mark.parametrize("early", ["", "ab"], ids=["all end late", "some end early"])
def test_a_nested_chord_keeps_its_shape_beyond_result_expires(url, early):
    if url.startswith("redis") and (early or version_info < (5, 7)):
        pytest.skip("Redis loses these results")

    def report(app, names):
        for name in names:
            index = "abc".index(name)
            request = Context(id=name, group="g", group_index=index, chord=app.signature("body"))
            app.backend.mark_as_done(name, index + 1, request)

    with make_app(url, result_expires=1, result_chord_expires=3600) as brief, make_app(url) as app:
        inner = brief.GroupResult("inner", [brief.AsyncResult("a"), brief.AsyncResult("b")])
        brief.backend.apply_chord(("g", [inner, brief.AsyncResult("c")]), None)
        brief.backend.set_chord_size("g", 3)
        report(brief, early)
        brief.backend.mark_as_started("clock")
        block_until(lambda: app.backend.get_state("clock") == "PENDING")
        report(app, "abc".removeprefix(early))
        assert bodies(app) == [[[1, 2], 3]]

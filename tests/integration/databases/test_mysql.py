"""Both outboxes on MySQL, whose statements lock the rows and gaps that they pass."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pymysql
import pytest
import sqlalchemy as sa
from django.core.management import call_command
from django.db import connections, transaction
from django.test import override_settings

from millpond._local.ports import free_ports
from millpond.sqlalchemy import add_outbox
from millpond.tasks import App
from millpond.tasks.outbox import Postponed, for_statements
from tests.integration.databases import project  # noqa: F401 - it sets Django up
from tests.integration.databases.mysql import mysql_server
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until

pymysql.install_as_MySQLdb()


@pytest.fixture(scope="module")
def mysql(tmp_path_factory):
    (port,) = free_ports(1)
    with mysql_server(tmp_path_factory.mktemp("mysql"), port) as query:
        yield SimpleNamespace(port=port, query=query)


@contextmanager
def with_django(app, port, level):
    from millpond.django.project import attach  # noqa: PLC0415 - it needs the settings

    @contextmanager
    def begin():
        try:
            with transaction.atomic("mysql"):
                yield "mysql"
        finally:
            connections["mysql"].close()

    database = {"ENGINE": "django.db.backends.mysql", "NAME": app.name, "USER": "root", "HOST": "127.0.0.1"}
    database |= {"PORT": port, "OPTIONS": {"isolation_level": level, "ssl_disabled": True}}
    connections.settings["mysql"] = connections.settings["default"] | database
    try:
        call_command("migrate", "millpond", database="mysql", verbosity=0, skip_checks=True)
        with override_settings(MILLPOND={"OUTBOXES": ["mysql"]}):
            attach(app)
        yield begin
    finally:
        connections["mysql"].close()
        del connections["mysql"], connections.settings["mysql"]


@contextmanager
def with_sqlalchemy(app, port, level):
    url = f"mysql+pymysql://root@127.0.0.1:{port}/{app.name}"
    engine = sa.create_engine(url, isolation_level=level, connect_args={"ssl_disabled": True})
    add_outbox(app, engine, sa.MetaData()).create(engine)
    yield engine.begin
    engine.dispose()


@pytest.fixture(params=["REPEATABLE READ", "READ COMMITTED"])
def level(request):
    return request.param


@pytest.fixture(params=[with_django, with_sqlalchemy])
def shop(request, mysql, level, name):
    mysql.query(f"CREATE DATABASE {name}")
    app = App(name, timeout=WAIT_SECONDS)

    @app.task
    def measure(text: str) -> int:
        return len(text)

    def store(outbox, count, text=""):
        return measure.using(outbox=outbox).enqueue_many([(text,)] * count)

    def rows():
        return mysql.query(f"SELECT id FROM {name}.millpond_outbox")

    with request.param(app, mysql.port, level) as begin:
        yield SimpleNamespace(app=app, outbox=app.outboxes[0], begin=begin, store=store, rows=rows)
    app.close()
    app.tasks.clear()  # or a later worker of the project would run this app


def test_an_open_transaction_does_not_hold_up_a_relay(shop):
    def relay():
        try:
            first, *others = (row.id for row in shop.outbox.take(1, 2, 100))
            shop.outbox.settle(others, [Postponed(first, 3, 1, "☃")])
            return len(others)
        finally:
            shop.outbox.close()

    with shop.begin() as outbox:
        shop.store(outbox, 30)
    with shop.begin() as outbox, ThreadPoolExecutor(1) as thread:
        shop.store(outbox, 1)
        assert thread.submit(relay).result() == 29
    assert [row.failures for row in shop.outbox.take(3, 4, 100)] == [0, 1]


def test_a_relay_that_holds_its_locks_does_not_hold_up_a_request(shop, monkeypatch):
    def request():
        with shop.begin() as outbox:
            shop.store(outbox, 1)

    def after_a_request(ids, **options):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(request).result()
        return for_statements(ids, **options)

    request()
    monkeypatch.setattr(f"{type(shop.outbox).__module__}.for_statements", after_a_request)
    assert (len(shop.outbox.take(1, 2, 100)), len(shop.rows())) == (1, 2)


def test_relays_side_by_side_take_each_row_once_without_a_deadlock(shop):
    def write_and_relay(_):
        taken = []
        for _ in range(12):
            with shop.begin() as outbox:
                shop.store(outbox, 5)
            taken += (rows := [row.id for row in shop.outbox.take(1, 2, 100)])
            shop.outbox.settle(rows, [])
        shop.outbox.close()
        return taken

    with ThreadPoolExecutor(4) as threads:
        taken = [row for rows in threads.map(write_and_relay, range(4)) for row in rows] + shop.rows()
    assert len(taken) == len(set(taken)) == 240


def test_a_worker_runs_what_is_committed_however_large(shop, cluster):
    def fail():
        with shop.begin() as outbox:
            shop.store(outbox, 1)
            raise KeyError

    with working(shop.app):
        with pytest.raises(KeyError):
            fail()
        with shop.begin() as outbox:
            batch = shop.store(outbox, 1, "☃" * 250_000)
        assert batch.results(WAIT_SECONDS) == [250_000]
        block_until(lambda: not shop.rows())
    assert len(shop.app.jobs()) == 1


def test_a_test_can_relay_inside_its_own_transaction(mysql, name, millpond_tasks):
    mysql.query(f"CREATE DATABASE {name}")
    with with_django(app := App(name), mysql.port, "REPEATABLE READ") as begin, begin() as outbox:
        connections[outbox].atomic_blocks[0]._from_testcase = True  # as Django's TestCase marks it
        assert app.task(lambda: 7).using(outbox=outbox).enqueue().result() == 7
    app.tasks.clear()

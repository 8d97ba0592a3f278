"""PostgreSQL and a broker for all tests of this folder, which may stop them for a while."""

import os
from contextlib import contextmanager

import pytest

from millpond.testing import LocalCluster
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.foreign


@pytest.fixture(scope="session")
def postgres():
    from django.core.management import call_command  # noqa: PLC0415 - other selections of tests lack Django
    from django.db import connections  # noqa: PLC0415 - as above

    from tests.integration.databases.postgres import Postgres  # noqa: PLC0415 - as above

    with Postgres(int(os.environ["PGPORT"])) as server:
        server.query("CREATE DATABASE other")
        for alias in ("default", "other"):
            call_command("migrate", run_syncdb=True, database=alias, verbosity=0)
        connections.close_all()
        yield server


@pytest.fixture(scope="session")
def cluster():
    with LocalCluster() as made, pytest.MonkeyPatch.context() as patch:
        patch.setenv("MILLPOND_BOOTSTRAP", made.bootstrap)
        yield made


@pytest.fixture
def away(cluster):
    """Makes a block in which the cluster is away, and a given app does not wait long for it."""

    @contextmanager
    def block(app):
        app.close()
        app.timeout = 0.2
        cluster.kill(0)
        try:
            yield
        finally:
            cluster.restart(0)
            app.close()
            app.timeout = WAIT_SECONDS

    return block


@pytest.fixture
def database(postgres):
    """PostgreSQL with empty tables."""
    from django.db import connections  # noqa: PLC0415 - as above

    for alias in ("default", "other"):
        with connections[alias].cursor() as cursor:
            cursor.execute("DELETE FROM shop_note")
            # A worker's relay may hold some rows. Locking the others one by one could deadlock with it.
            cursor.execute("LOCK TABLE millpond_outbox IN EXCLUSIVE MODE; DELETE FROM millpond_outbox")
    yield postgres
    connections.close_all()

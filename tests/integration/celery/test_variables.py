"""A Celery task that has failed keeps no local variables."""

from celery import Celery
from celery.app import trace

from millpond.celery import _outages
from tests.support.variables import without_collector


def test_the_variables_of_a_failures_cause_are_freed():
    _outages.watch_tasks()
    with Celery(set_as_current=False) as app, without_collector() as loader:

        @app.task(name="load", shared=False)
        def load():
            loader.fail()

        outcome = trace.build_tracer("load", load, app=app)("id", (), {}, {})
        assert outcome.info.state == "FAILURE"
        assert loader.calls
        assert not loader.alive

"""A drain sees the tasks that Celery has acknowledged before it runs them (rule M5)."""

import asyncio
from contextlib import ExitStack, asynccontextmanager

import pytest

import millpond.celery
from millpond import mirror
from millpond.mirror._celery import unfinished_work
from tests.integration.celery.project import seven, touch_and_wait_for
from tests.integration.mirror.pair import served_pair
from tests.support.waiting import until

FLAGS = ("--pool", "threads", "--without-mingle", "--without-gossip")


@pytest.fixture(autouse=True)
def _patient_drain(monkeypatch):
    """A worker on a busy machine can take longer to answer than a drain waits."""
    monkeypatch.setattr("millpond.mirror._celery.ANSWER_SECONDS", 30.0)


@pytest.fixture
def running_chain(with_worker, tmp_path):
    """Returns a context manager: a mirrored pair, in whose source a chain is in its first task."""

    def begin(stack, url, settings):
        app = stack.enter_context(
            with_worker(*FLAGS, url=url, is_killed=True, task_acks_late=False, **settings)
        )
        first = app.signature(touch_and_wait_for.name, (str(tmp_path / "began"), str(tmp_path / "go")))
        return (first | app.signature(seven.name, immutable=True)).delay().parent.id

    @asynccontextmanager
    async def running(**settings):
        async with served_pair(tmp_path) as pair:
            stack = ExitStack()
            stack.callback(millpond.celery.disconnect)
            try:
                url = f"millpond://{pair.source.connection.bootstrap}"
                task_id = await asyncio.to_thread(begin, stack, url, settings)
                await until((tmp_path / "began").exists)
                await pair.mirror_once()
                yield pair, task_id
            finally:
                await asyncio.to_thread(stack.close)

    return running


async def test_a_drain_waits_for_a_task_and_moves_the_rest_of_its_chain(running_chain, tmp_path, monkeypatch):
    async def end_task_after_answer(*arguments):
        found = await unfinished_work(*arguments)
        answers.append(found)
        (tmp_path / "go").touch()
        return found

    answers = []
    monkeypatch.setattr("millpond.mirror._draining.unfinished_work", end_task_after_answer)
    async with running_chain() as (pair, task_id):
        promoted = await mirror.promote(pair.standby, drain_source=pair.source)
        assert task_id in answers[0][0]
        assert (promoted.left, promoted.notes) == ((), ())
        assert (await pair.standby.admin.describe_queue("celery.queue-celery", "celery")).ready == 1


async def test_a_drain_names_a_task_that_outlasts_it(running_chain):
    async with running_chain(broker_transport_options={"global_keyprefix": "shop:"}) as (pair, task_id):
        (note,) = (await mirror.promote(pair.standby, drain_source=pair.source, drain_timeout=0)).notes
        assert f"[{task_id}] was still running" in note


async def test_a_drain_counts_the_workers_that_cannot_answer(running_chain):
    async with running_chain(worker_enable_remote_control=False) as (pair, _):
        (note,) = (await mirror.promote(pair.standby, drain_source=pair.source, drain_timeout=0)).notes
        assert note.startswith("1 of the 1 Celery workers of celery did not answer")

"""General commands do not destroy an app, and `TaskAdmin.delete` removes all of it (rule J20)."""

from contextlib import closing

import pytest

from millpond import connect
from millpond.errors import InvalidRequest
from millpond.tasks import App, TaskAdmin, current
from millpond.testing import LocalCluster
from tests.support.waiting import WAIT_SECONDS, until


@pytest.fixture(scope="module")
def brokers():
    with LocalCluster(3) as made:
        yield made


@pytest.fixture
def app(brokers, name):
    with closing(App(name, bootstrap=brokers.bootstrap, timeout=WAIT_SECONDS)) as made:
        made.task(name="plain")(lambda: None)
        made.task(name="rated", rate=100, queue="other")(lambda: None)
        made.task(name="failing", retries=0)(lambda: 1 / 0)
        made.task(name="hourly", every=3600)(lambda: None)
        made.task(name="waiting")(lambda: current().wait("go"))
        yield made


@pytest.fixture
async def caller(brokers):
    async with connect(brokers.bootstrap) as made:
        yield made


async def topics_of(caller, app):
    return [it.name for it in await caller.admin.list_topics() if it.name.startswith(f"tasks.{app.name}.")]


@pytest.mark.parametrize(
    ("task", "options"),
    [
        ("plain", {}),
        ("plain", {"delay": 3600}),
        ("plain", {"delay": 3600, "id": "one"}),
        ("plain", {"priority": "high"}),
        ("rated", {}),
        ("waiting", {}),
    ],
)
async def test_an_app_with_an_unfinished_job_is_deleted_only_by_force(app, caller, task, options):
    job = await app.tasks[task].using(**options).aenqueue()
    if task == "waiting":

        async def is_waiting():
            return (await job.ainfo()).is_waiting

        async with app.running():
            await until(is_waiting)
    if options != {"delay": 3600}:  # such a job has nothing in the state topic
        with pytest.raises(InvalidRequest):
            await caller.admin.delete_topic(f"tasks.{app.name}.state")
    async with TaskAdmin(caller, app.name) as tasks:
        with pytest.raises(InvalidRequest):
            await tasks.delete()
        await job.ainfo()
        app.close()
        await tasks.delete(force=True)
    assert await topics_of(caller, app) == []
    new = await app.tasks[task].aenqueue()
    async with TaskAdmin(caller, app.name) as tasks:
        assert [it.id for it in await tasks.jobs()] == [new.id]


@pytest.mark.parametrize("is_whole_app", [True, False])
async def test_finished_jobs_and_schedules_do_not_prevent_a_deletion(app, caller, is_whole_app):
    queue = f"tasks.{app.name}.queue-default"
    async with TaskAdmin(caller, app.name) as tasks:
        async with app.running():
            for task in ("plain", "rated", "failing"):
                batch = await app.tasks[task].aenqueue_many([()], errors="collect")
                await batch.aresults(WAIT_SECONDS)
            with pytest.raises(InvalidRequest):
                await tasks.delete(force=True)
        with pytest.raises(InvalidRequest):
            await caller.admin.delete_queue(queue, queue)
        await (await app.tasks["plain"].using(delay=3600).aenqueue()).acancel()
        await (await app.tasks["plain"].aenqueue()).acancel()
        if not is_whole_app:
            await caller.admin.delete_topic(f"tasks.{app.name}.state")
        await tasks.delete()
    assert await topics_of(caller, app) == []
    await app.tasks["plain"].aenqueue()
    async with TaskAdmin(caller, app.name) as tasks:
        assert await tasks.schedules() == []


@pytest.mark.parametrize(
    ("task", "options"),
    [("plain", {}), ("plain", {"priority": "high"}), ("plain", {"id": "one"}), ("rated", {})],
)
async def test_the_topic_of_a_queue_is_deleted_only_without_jobs(app, caller, task, options):
    job = await app.tasks[task].using(**options).aenqueue()
    topic = min(it for it in await topics_of(caller, app) if ".queue-" in it)
    with pytest.raises(InvalidRequest):
        await caller.admin.delete_topic(topic)
    assert await job.acancel() == "cancelled"
    await caller.admin.delete_topic(topic)
    assert topic not in await topics_of(caller, app)

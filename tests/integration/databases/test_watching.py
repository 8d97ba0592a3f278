"""The failures of Django's tasks reach hooks and metrics."""

import re
import urllib.request

import pytest
from django.core.management import call_command

from tests.integration.databases.project import workers
from tests.integration.databases.shop import tasks
from tests.integration.databases.shop.models import Note, notes
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.usefixtures("database", "cluster")


def test_hooks_use_the_orm_and_leave_no_connection_open(database, monkeypatch):
    monkeypatch.setattr(tasks.app, "failure_hooks", [])

    @tasks.app.on_failure
    def plain(failure):
        Note.objects.create(text=f"{failure.id} {failure.type} {failure.is_final}")

    @tasks.app.on_failure
    async def coroutine(failure):
        await Note.objects.acreate(text=f"{failure.id} {failure.type} {failure.is_final}")

    result = tasks.divide.enqueue(0)
    call_command("millpond_work", "--burst", "--queues=default")
    assert notes().count(f"{result.id} ZeroDivisionError True") == 2
    question = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'INSERT%ZeroDivisionError True%'"
    block_until(lambda: not database.query(question))


def test_the_command_logs_and_counts_the_failures_of_all_its_apps(tmp_path):
    with workers(tmp_path, "--http=0") as log:
        result = tasks.divide.enqueue(0)
        block_until(lambda: re.search(rf"job {result.id} of \S+ has failed for good", log()))
        (address,) = re.findall(r"answering at (\S+)", log())
        with urllib.request.urlopen(f"{address}metrics", timeout=WAIT_SECONDS) as answer:
            text = answer.read().decode()
    assert 'shop.tasks.divide",cause="error",final="true"} 1' in text
    assert (text.count("# TYPE millpond_task_running"), 'app="own"' in text) == (1, True)

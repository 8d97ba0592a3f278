"""The failures of Django's tasks reach hooks and metrics."""

import re
import urllib.request

import pytest

from tests.integration.databases.project import workers
from tests.integration.databases.shop import tasks
from tests.integration.databases.shop.models import notes
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.usefixtures("database", "cluster")


def test_a_failure_reaches_the_log_the_metrics_and_hooks_that_use_the_orm(database, tmp_path):
    with workers(tmp_path, "--http=0") as log:
        result = tasks.divide.enqueue("watched")
        block_until(lambda: notes().count(f"{result.id} TypeError True") == 2)
        of_hooks = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'INSERT%TypeError True%'"
        block_until(lambda: not database.query(of_hooks))
        block_until(lambda: re.search(rf"job {result.id} of \S+ failed permanently", log()))
        (address,) = re.findall(r"answering at (\S+)", log())
        with urllib.request.urlopen(f"{address}metrics", timeout=WAIT_SECONDS) as answer:
            text = answer.read().decode()
    assert 'shop.tasks.divide",cause="error",final="true"} 1' in text
    assert (text.count("# TYPE millpond_task_running"), 'app="own"' in text) == (1, True)

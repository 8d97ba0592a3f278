"""Background tasks: decorated functions that workers run, with results, retries and schedules.

```python
app = App("shop")

@app.task
def add(a: int, b: int) -> int:
    return a + b

add.enqueue(1, 2).result(timeout=30)  # while `millpond tasks run shop:app` runs
```

Start with `App` and `App.task`. Importing this package loads neither gRPC nor asyncio.

For contributors: `_rules` has the logic for callers and workers, and `backends` connects it to a cluster, a
directory or memory. Job records and their owner are in `millpond._jobs`. The other modules, by purpose:

- Declaring: `app` and `task`, with `options` for the options of `@app.task` and `signature` for the
  arguments. `_bulk` has the tasks that process many jobs in one call.
- Enqueueing: `task` builds a job's message, `session` sends it to the backend, and `job` has the handles.
  `_output` streams what a job emits.
- Working: `worker` opens the queues, `dispatch` handles each message, `handling` decides whether its job
  runs, and `body` calls the task's function. `context` is the API for that function. `_working` and `_steps`
  have the components.
- Administering: `admin`, with `scans`, `_replays`, `_queues` and `_demand`.
"""

from typing import TYPE_CHECKING, Any

from millpond._jobs.call import Parameter, TaskInfo
from millpond._jobs.status import (
    STATES,
    ChildInfo,
    JobError,
    JobEvent,
    JobInfo,
    Progress,
    State,
    StepInfo,
    StepTry,
)
from millpond._platform.lazy import at_first_use
from millpond.tasks._bulk import BulkTask
from millpond.tasks._log_fields import JobLogFilter, log_fields
from millpond.tasks._output import JobOutput
from millpond.tasks._raised import Deadlock, InvalidMessage, JobCancelled, SignalTimeout, Suspended
from millpond.tasks._rules.jobs import Enqueued
from millpond.tasks._rules.output_reading import OutputItem
from millpond.tasks._rules.pauses import PausedOrder
from millpond.tasks._rules.schedules import ScheduleInfo
from millpond.tasks.app import App
from millpond.tasks.backends.names import app_in, app_of_queue
from millpond.tasks.job import Batch, Job
from millpond.tasks.task import Bound, Prepared, Task
from millpond.wire.durations import Backoff
from millpond.wire.errors import InvalidArguments, JobFailed, UnknownJob, UnknownTask

if TYPE_CHECKING:
    from millpond.tasks._demand import AppDemand
    from millpond.tasks._failure import FailedAttempt
    from millpond.tasks._queues import AppQueue
    from millpond.tasks._rules.erasing import JobErasure
    from millpond.tasks._rules.filters import JobFilter, failure_kind
    from millpond.tasks._schedules import Schedules
    from millpond.tasks._steps.api import StepCalls
    from millpond.tasks.admin import TaskAdmin, list_apps
    from millpond.tasks.context import Current, Fail, Snooze, current
    from millpond.tasks.scans import ScannedJob

__all__ = [
    "STATES",
    "App",
    "AppDemand",
    "AppQueue",
    "Backoff",
    "Batch",
    "Bound",
    "BulkTask",
    "ChildInfo",
    "Current",
    "Deadlock",
    "Enqueued",
    "Fail",
    "FailedAttempt",
    "InvalidArguments",
    "InvalidMessage",
    "Job",
    "JobCancelled",
    "JobErasure",
    "JobError",
    "JobEvent",
    "JobFailed",
    "JobFilter",
    "JobInfo",
    "JobLogFilter",
    "JobOutput",
    "OutputItem",
    "Parameter",
    "PausedOrder",
    "Prepared",
    "Progress",
    "ScannedJob",
    "ScheduleInfo",
    "Schedules",
    "SignalTimeout",
    "Snooze",
    "State",
    "StepCalls",
    "StepInfo",
    "StepTry",
    "Suspended",
    "Task",
    "TaskAdmin",
    "TaskInfo",
    "UnknownJob",
    "UnknownTask",
    "app_in",
    "app_of_queue",
    "current",
    "failure_kind",
    "list_apps",
    "log_fields",
]

_AT_FIRST_USE = {
    "AppDemand": "millpond.tasks._demand",
    "AppQueue": "millpond.tasks._queues",
    "Current": "millpond.tasks.context",
    "Fail": "millpond.tasks.context",
    "FailedAttempt": "millpond.tasks._failure",
    "JobErasure": "millpond.tasks._rules.erasing",
    "JobFilter": "millpond.tasks._rules.filters",
    "ScannedJob": "millpond.tasks.scans",
    "Schedules": "millpond.tasks._schedules",
    "Snooze": "millpond.tasks.context",
    "StepCalls": "millpond.tasks._steps.api",
    "TaskAdmin": "millpond.tasks.admin",
    "current": "millpond.tasks.context",
    "failure_kind": "millpond.tasks._rules.filters",
    "list_apps": "millpond.tasks.admin",
}
"""The names that a caller does not need, each with the module that is imported at its first use."""


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # or a type checker would accept every misspelt name

    def __getattr__(name: str) -> Any:
        return at_first_use(__name__, name, _AT_FIRST_USE)

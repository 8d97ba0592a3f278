"""The parts of a worker of tasks, which `worker` and `dispatch` put together.

- Admitting jobs: `budgets` bounds how many run at once, and `overflow` delays those for a full pool.
- Bulk tasks: `bulk` gathers their jobs into calls, and `bulk_in_memory` does so for the fixture.
- Ending bodies: `stopping` tells them that the worker stops. `overruns`, `executors` and `abandoned` deal
  with bodies that keep running.
- Storing: `fast_results` writes the result of a job that runs alone.
- Reporting: `failures` makes the events that `listeners` passes to the log, `trackers` and hooks, and
  `unreported` bounds their memory. `metrics` and `spans` measure attempts, and `slow_steps` names hanging
  steps.
"""

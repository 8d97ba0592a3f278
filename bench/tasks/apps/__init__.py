"""One application for each framework, written as its users would write it.

Each has a task that gets an `Order` and returns it, and three functions:

- `enqueue(order)` returns a handle once the job is on disk.
- `result(handle)` waits for the job's result, and returns it as an `Order`.
- `run_many(orders)` enqueues a job for each with the framework's call for many, and returns all results.

The environment has the addresses of their servers.
"""

from typing import Final

WAIT_SECONDS: Final = 60

"""One application for each framework, written as its users would write it.

Each has a task that returns its argument, and three functions:

- `enqueue(number)` returns a handle once the job is on disk.
- `result(handle)` waits for the job's result.
- `run_many(numbers)` enqueues a job for each with the framework's call for many, and returns all results.

The environment has the addresses of their servers.
"""

from typing import Final

WAIT_SECONDS: Final = 60

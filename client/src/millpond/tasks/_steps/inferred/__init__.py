"""`graceful_cancel=True`, which infers from a body's frames which of its calls undo steps.

This package is frozen: released programs rely on what it decides, so that must not change.

- `undoing` decides which calls of a cancelled job run.
- `refusals` finds the calls that have not run although they may have been refunds.
- `waiters` finds the tasks that wait for a task.
"""

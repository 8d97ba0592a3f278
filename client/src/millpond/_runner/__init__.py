"""Runs message handlers, for the workers of a cluster and of an embedded queue, and contains their failures.

- `running` checks the options, and chooses where the handler runs: in `tasks`, in `threads`, or in a `pool`
  of processes. `handlers` has the base class of those three.
- `spawning` starts a process of the pool, which runs `child`. The two exchange `frames`.
- `job` calls a handler, `failures` logs what it raises, and `variables` frees what the exception keeps alive.
- `polling` has what `poll` and iteration share between the two kinds of workers.
- `waiting` lets tasks and threads share a loop.
- `termination` handles SIGTERM, and `forks` a handler that forks.
- `calls` and `process_calls` run plain function calls instead of messages, for `millpond.Runner`.

Nothing here uses grpc.
"""

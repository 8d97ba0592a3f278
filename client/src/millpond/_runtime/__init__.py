"""How the SDK lives in a program's process: its event loop and thread, forks, and the program's end.

- `opening` and `leaving` implement `async with`.
- `loop_thread` runs the event loop of synchronous clients, with `own_loop`, `crossing` and `thread_logs`; and
  `green` under gevent.
- `process` checks for forks and patched modules, and `at_exit` delivers records when the program ends.
- `grpc_noise` filters the harmless exceptions that gRPC raises in a process with several event loops.

Nothing here talks to a broker.
"""

import os

# Read when grpc is first imported. By default grpc writes a line to stderr for every connection that a
# restarting broker closes.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

# Read at the same time. grpc's own handling of fork() cannot stop the threads that serve an event loop: of
# 300 children that only exited, 37 crashed with it, and none without. A client that is open at a fork cannot
# be used in the child anyway and raises an error there; new ones use `http2` instead of gRPC's core.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

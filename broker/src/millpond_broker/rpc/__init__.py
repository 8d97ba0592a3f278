"""The broker's gRPC interface. The module of each service converts protobuf messages to core types and back.

`server.py` lists the services. A call passes `interceptor.py`, which identifies the caller, and each of its
messages passes `calls.py` and `gate.py`, which parse it and check the caller's rights. `streams.py` serves
the bidirectional calls. `peers/` is the port for other brokers.
"""

import os

# grpc reads this once, on its first import. Its own messages are not JSON, and the log is on stderr.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
# A broker's child processes are new programs, so grpc need not stop its threads for a fork.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

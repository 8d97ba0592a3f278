"""Calls and streams to brokers: the only part of the client that uses grpc and protobuf.

`connection` has the state of one client, and `channel` calls and streams to one broker. `retry` repeats calls
to leaders and coordinators, and `stream_pump` runs a stream. `convert` turns messages into the types of
`_core` and back. `http2` replaces gRPC's core in forked processes. `watch` keeps the view of the cluster up
to date.
"""

from millpond import _runtime  # noqa: F401 - it prepares the environment for grpc

"""Calls and streams to brokers: the only part of the client that uses grpc and protobuf.

`connection` reaches the brokers. The other packages each serve one feature, such as `producer` or `tables`.
"""

from millpond import _runtime  # noqa: F401 - it prepares the environment for grpc

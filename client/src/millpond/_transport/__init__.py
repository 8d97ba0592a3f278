"""Calls and streams to brokers: the only part of the client that uses grpc and protobuf.

Begin with `connection`, the state of one client. It has a *link* (`channel`) to each broker.

- Calls: `retry` repeats those to leaders and coordinators. `convert` turns messages into the types of `_core`
  and back. `authorization` and `tls` have the credentials.
- Streams: `stream_pump` runs one, and `silence` times it out. `socket_pool` has the fast path.
- The cluster: `search` finds a broker, and `watch` keeps the view of the metadata up to date.
- Bad networks: `aliases` reaches a broker at a bootstrap address, `detours` and `tunnel` reach it through
  another broker, and `proxies` recognizes a proxy's refusals.
- `http2` replaces gRPC's core in forked processes, under gevent, and in tunnels.

The other modules and packages each serve one feature, such as `keys`, `producer` or `worker`.
"""

from millpond import _runtime  # noqa: F401 - it prepares the environment for grpc

"""Reaches brokers, for the features in the other packages of `_transport`.

Begin with `connection`, the state of one client. It has a *link* (`channel`) to each broker.

- Calls: `retry` repeats those to leaders and coordinators. `convert` turns messages into the types of `_core`
  and back. `authorization` and `tls` have the credentials.
- Streams: `stream_pump` runs one, and `silence` times it out. `socket_pool` has the fast path.
- The cluster: `search` finds a broker, and `watch` keeps the view of the metadata up to date.
- Bad networks: `aliases` reaches a broker at a bootstrap address, `detours` and `tunnel` reach it through
  another broker, and `proxies` recognizes a proxy's refusals.
- `http2` replaces gRPC's core in forked processes, under gevent, and in tunnels.
"""

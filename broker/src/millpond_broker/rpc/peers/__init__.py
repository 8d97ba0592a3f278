"""The port for other brokers. It implements the interfaces of the package `peers/` over the network.

Two things run over it. A *stream* carries messages in both directions between two brokers, for their event
loops. A *link* carries Raft's messages in one direction between two voters, on threads. Both begin as gRPC
calls with the same handshake, and may then move to a *direct connection*, which is plain TCP or TLS.

| what                         | where                                                                  |
| ---------------------------- | ---------------------------------------------------------------------- |
| the entry point, the server  | `port`, `server`                                                       |
| authentication               | `handshake`, `handshake_limit`, `secret`                               |
| finding a broker             | `discovery`, `shared_names`                                            |
| streams                      | `streams`, `dial`, `stream`; their messages in `*_codec`               |
| links                        | `voter_links`, `voter_outgoing`, `voter_connection`, `voter_incoming`  |
| direct connections           | `direct_port`, `direct_stream`, `voter_direct`                         |
| numbered and signed frames   | `frames` on gRPC, `direct_frames` on direct connections                |
"""

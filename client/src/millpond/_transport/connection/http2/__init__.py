"""A small gRPC client in pure Python, for forked processes.

gRPC's C core does not survive a fork: the child has its locks and sockets, but not its threads. So a child
speaks the protocol itself, in its event loop, and brokers see no difference. `session` is an HTTP/2
connection, `call` a gRPC call on it, and `channels` has those methods of gRPC's channels that `Link` uses.
"""

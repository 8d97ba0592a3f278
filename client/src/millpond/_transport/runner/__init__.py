"""Runs handlers for the workers of a cluster and of an embedded queue, and keeps them from harming either.

`running` chooses where: `tasks`, `threads`, or a `pool` of processes, each of which runs `child`. `handlers`
has what they share, and `job` the call of a handler. Nothing here uses grpc.
"""

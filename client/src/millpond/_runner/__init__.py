"""Runs message handlers, for the workers of a cluster and of an embedded queue, and contains their failures.

`running` chooses where: `tasks`, `threads`, or a `pool` of processes, each of which runs `child`. `handlers`
has their base class, and `job` the call of a handler. Nothing here uses grpc.
"""

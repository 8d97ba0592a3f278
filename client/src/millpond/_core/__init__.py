"""The client's decisions, without input or output: no clock, randomness, task or socket is used here.

Each feature has a package, such as `producer`, `consumer`, `worker`, `tables` and `backup`.
`_transport` does their I/O.

The modules directly in this package are shared helpers and small features. For example, `cluster_view` is the
cluster's metadata, `backoff` has pauses and deadlines, and `addresses` the parsing of bootstrap addresses.
"""

"""Consumer groups as a replicated state machine: rules G3 to G6 and G9.

`machine` decides the `requests`, and leaves the assignment of partitions to `rebalance`, for which the
`assignors` choose members. `state` applies the resulting `events`.

Three modules are not replicated: `sessions` knows which members are alive, `stuck` finds members that make no
progress, and `lag` has the values with which lag is measured. The package `groups/` does the I/O.
"""

"""Consumer groups as a replicated state machine: rules G3 to G6 and G9.

`machine` decides requests, with `rebalance` for the request that assigns partitions; `state` applies
`events`; `assignors` choose members for partitions; `sessions` knows which members are alive, and is not
replicated.
"""

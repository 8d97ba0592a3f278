"""The shared code for running replicated state machines on internal topics (rules H1 to H8).

`topic` starts a coordinator for each partition that this broker leads, and `host` runs the coordinator's
machine on that partition. `internal_producer` lets the broker produce to ordinary topics, and
`transaction_inquiry` asks how open transactions have ended.
"""

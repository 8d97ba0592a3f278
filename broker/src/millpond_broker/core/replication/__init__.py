"""The decisions of replication: the ISR, the high watermark, and what a follower truncates and acknowledges.

Nothing here does I/O or reads a clock. The package `millpond_broker.replication` carries the decisions out.

    messages           what a leader and a follower tell each other; begin here
    rounds             the unit of work: what the batches of all partitions share
    leader             the leader of one partition: the high watermark, and which batches are acknowledged
    isr                the leader's view of the ISR, and its requests to change it
    follower_progress  the leader's view of its followers: their sessions, and what each has
    pending_acks       the acknowledgements that wait for an offset
    follower           the follower of one partition
    flow_control       the credit of a stream, which its partitions share
    throttle           the rate at which replicas catch up
    doubt              which records a replica may be the last to have
"""

"""Work queues: from the lease of a message to its dead letter. `core/queues/` has the decisions."""

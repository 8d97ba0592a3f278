"""The transaction coordinator's state machine, and the transaction state in each partition's log."""

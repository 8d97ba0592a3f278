"""The worker's logic, without I/O: its leases, how much to prefetch, and which outcomes to send."""

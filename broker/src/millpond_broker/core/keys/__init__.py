"""Single keys of a compacted topic: the index of a partition, and decisions on writes (rules K1 to K6)."""

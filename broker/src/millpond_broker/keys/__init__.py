"""Single keys of compacted topics: reading them, waiting for them, and writing them on a condition."""

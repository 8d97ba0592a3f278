"""The consumer's logic, without I/O: what to fetch, positions in partitions, and decoding of batches."""

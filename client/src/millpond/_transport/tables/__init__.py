"""The network side of lazy tables: `keys` has the streams, and `fast_keys` the fast path."""

"""Broker calls for backups: `records` reads batches, `calls` reads the rest, and `restoring` restores."""

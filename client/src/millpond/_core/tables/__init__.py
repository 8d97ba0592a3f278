"""The decisions of tables. `keys` has those of lazy tables."""

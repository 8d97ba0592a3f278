"""Where a leader puts the records that nobody holds, and which of them is leased next (rules Q17 to Q19).

A `LeaseTable` has one placement at a time, and replaces it when its order or turns change (`chooser`):

- `Placement` (`basic`) keeps all records open. It serves until a worker comes, and below `DEFERRED_LEVEL`.
- `Deferring` (`deferring`) defers retries, delays and long lines for a slot. The next two extend it.
- `InOrder` (`in_order`) defers the backlog of each key, within the bounds of `successors`.
- `InTurns` (`in_turns`) lets keys take turns.

The last two need the keys of records. The table's owner reads the log for them, and `record_keys` decodes it.
"""

"""Where a leader puts the records that nobody holds, and which of them is leased next (rules Q17 to Q19).

A *placement* is the strategy for that. `available_records` is its only user. It has one placement at a time,
and replaces it when the queue's order or turns change (`chooser`). The class `Placement` states the whole
interface.

    Placement (basic)               keeps all records open; serves until a worker comes
    `- Deferring (deferring)        defers retries, delays, and long wait lists for a slot
       |- InOrder (in_order)        also defers keys' backlogs (`open_records`), and leases by key (`by_key`)
       `- InTurns (in_turns)        also lets keys take turns

The last two need the key of each record before it is leased. `queues/key_reader.py` or the embedded queue
reads the log for them, and `record_keys` hashes the keys.
"""

"""The feature levels that a running cluster can have. Each is the level from which its description holds.

A cluster rejects metadata commands above its level, and raises the level once all brokers support the next
one. Add new constants at the end, with the value of `FEATURE_LEVEL`. After a release, raise both levels at
the top, and delete the other constants with their gates. `docs/internals/formats.md` lists the releases.
"""

from typing import Final

FEATURE_LEVEL: Final = 27
"""The latest feature level that this version supports."""
PREVIOUS_LEVEL: Final = 26
"""The level of the previous release, and the lowest at which a cluster serves. New clusters begin at it."""

TRIMS_LEVEL: Final = 27
"""The metadata remember how far an operator has trimmed each partition (rule G11)."""
DECLARATIONS_LEVEL: Final = 27
"""A topic remembers the values that its settings have had (rule 81)."""
KEY_SEARCH_LEVEL: Final = 27
"""Leaders tell other brokers whether a partition has keyed records (rule 82)."""
ABANDONED_LEVEL: Final = 27
"""A queue remembers that retention has stopped waiting for it (rule Q12)."""
STARTS_LEVEL: Final = 27
"""A broker records each start in its data directory before it registers (rule 83)."""
KEY_WRITERS_LEVEL: Final = 27
"""A topic remembers whether the SDK or a Kafka client has placed its keys (rule 84)."""
MOVE_THROTTLE_LEVEL: Final = 27
"""A reassignment stores its own throttle, and `catch_up_rate` is only a limit that a user sets (rule 79)."""
FAIR_ORDER_LEVEL: Final = 27
"""A queue can have both `order` and `fair` (rule Q19)."""
ORDERED_JOBS_LEVEL: Final = 27
"""Job owners keep the jobs with one `order` value in a line (rule J21)."""
QUEUE_BATCHES_LEVEL: Final = 27
"""One request describes, searches or receives from all of a broker's partitions of a queue (rule Q22)."""
BULK_CANCEL_LEVEL: Final = 27
"""One request cancels many scheduled messages (rule S1)."""
RECENT_SCANS_LEVEL: Final = 27
"""A scan can begin with the most recently scheduled messages (rule J10)."""

"""The feature levels that a running cluster can have. Each is the level from which its description holds.

A cluster rejects metadata commands above its level, and raises the level once all brokers support the next
one. Add new constants at the end, with the value of `FEATURE_LEVEL`. After a release, raise both levels at
the top, and delete the other constants with their gates. Those that the replay of stored commands needs move
to the broker's `core/metadata/`. `docs/internals/formats.md` lists the releases.
"""

from typing import Final

FEATURE_LEVEL: Final = 29
"""The latest feature level that this version supports."""
PREVIOUS_LEVEL: Final = 28
"""The level of the previous release, and the lowest at which a cluster serves. New clusters begin at it."""
GROUP_REPAIRS_LEVEL: Final = 29
"""A group can be paused, be reset while it runs, skip records, and store failures (rules G12 to G15)."""
GROWTH_LEVEL: Final = 29
"""A topic can get more partitions, and keep the order of its keys (rule 85)."""
CANCELLED_LEVEL: Final = 29
"""A queue remembers its cancelled messages, and a replay leaves them out (rule Q15)."""
ERASED_PAUSES_LEVEL: Final = 29
"""An erasure removes its keys from the paused ones (rule E1)."""

ONCE_UPGRADED: Final = "once all brokers have been upgraded, and none has MILLPOND_HOLD_FEATURE_LEVEL set"
"""When a new feature becomes available, for errors."""

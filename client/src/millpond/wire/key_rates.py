"""The bounds of a rate by key, in messages a second (rule Q20)."""

from typing import Final

RATE_MIN: Final = 1e-7
"""About three messages a year."""
RATE_MAX: Final = 1_000_000

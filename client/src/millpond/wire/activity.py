"""The steps in which brokers keep their last hour, and clients add it up."""

from typing import Final

STEP_MS: Final = 15_000
STEPS: Final = 240

"""The headers that a gateway takes from its clients."""

from __future__ import annotations

from typing import Final

NOT_PASSED_ON: Final = frozenset(("millpond-expires", "millpond-reply-to"))
"""Left out as the SDK does: a message that has copied them would be skipped, or answer another's request."""

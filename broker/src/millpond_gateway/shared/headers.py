"""The headers that a gateway removes from its clients' messages, in `http.values` and
`mqtt.queues.messages`.
"""

from __future__ import annotations

from typing import Final

NOT_PASSED_ON: Final = frozenset(("millpond-expires", "millpond-reply-to"))
"""Headers that belong to one message only, which the SDK leaves out too. A message that was copied with them
would be skipped as expired, or would answer somebody else's request.
"""

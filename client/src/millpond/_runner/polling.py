"""What `poll` and iteration share between a cluster's worker and an embedded one."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, TypeVar

from millpond._core.worker.messages import Message, fail_unreadable
from millpond.wire.errors import InvalidConfig

M = TypeVar("M", bound=Message[Any, Any])

POLL_MESSAGES_DEFAULT: Final = 100
FILL_SECONDS: Final = 0.1
"""How long a poll that has its `min_records` waits for the rest of its batch, while there is a backlog."""

_log: Final = logging.getLogger("millpond")


def checked_max_messages(max_messages: int | None, min_records: int) -> int:
    """Return the most messages that a `poll` with these arguments returns. Raises ValueError."""
    if min_records < 1 or isinstance(min_records, float):
        raise ValueError(f"min_records={min_records} is not a count of at least 1")
    if max_messages is None:
        return max(POLL_MESSAGES_DEFAULT, min_records)
    if min_records > max(1, max_messages):
        raise ValueError(f"min_records={min_records} is more than max_messages={max_messages}")
    return max_messages


def check_on_bad_record(on_bad_record: str) -> None:
    """Raise InvalidConfig unless this is one of a worker's choices."""
    if on_bad_record not in ("deliver", "reject"):
        raise InvalidConfig(key="on_bad_record", reason=f"{on_bad_record!r} is not 'deliver' or 'reject'")


def readable_only(take: Callable[[], M | None]) -> Callable[[], M | None]:
    """Take messages as `take` does, but fail and skip those that cannot be read. The first is logged."""
    level = logging.WARNING

    def taking() -> M | None:
        nonlocal level
        while (message := take()) is not None and message.bad is not None:
            fail_unreadable(message)
            _log.log(level, "message %s is invalid and was not delivered: %s", message.id, message.bad)
            level = logging.DEBUG
        return message

    return taking

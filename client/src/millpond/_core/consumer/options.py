"""Checks the times that a consumer of a group is opened with."""

from __future__ import annotations

from typing import Final

from millpond._core.timestamps import check_number
from millpond.wire.errors import InvalidConfig

SESSION_S_MIN: Final = 1.0
SESSION_S_MAX: Final = 1800.0
"""The partitions of a dead member can go unread for this long."""


def check_times(session_timeout: float, commit_interval: float) -> None:
    """Raises InvalidConfig."""
    check_number(session_timeout, "session_timeout")
    check_number(commit_interval, "commit_interval")
    if not SESSION_S_MIN <= session_timeout <= SESSION_S_MAX:
        reason = f"{session_timeout} is not between {SESSION_S_MIN:g} and {SESSION_S_MAX:g} seconds"
        raise InvalidConfig(key="session_timeout", reason=reason)
    if not commit_interval > 0:
        raise InvalidConfig(key="commit_interval", reason=f"must be greater than 0, not {commit_interval}")

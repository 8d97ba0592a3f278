"""Checks the `fair` option of a work queue, with which messages of different keys, such as tenants, take
turns. The option says where a message has that key: in its record key, or in a header.
"""

from __future__ import annotations

from typing import Final

from millpond.wire.errors import InvalidConfig

BY_HEADER: Final = "header:"
CHARACTERS_MAX: Final = 255
FAIR: Final = "millpond-fair"
"""The header in which a task's job has the key by which it takes turns."""


def is_fair_option(text: object) -> bool:
    """Whether this is "key" or "header:NAME". Metadata commands depend on the answer, so it never changes."""
    if not isinstance(text, str) or len(text) > CHARACTERS_MAX:
        return False
    is_header = text.startswith(BY_HEADER) and text != BY_HEADER
    return text == "key" or (is_header and all("!" <= character <= "~" for character in text))


def checked_fair(fair: str | None, order: str = "none") -> str:
    """Return a worker's `fair` option as it is sent to brokers: empty if it is not set. Raises
    InvalidConfig.
    """
    if fair is None:
        return ""
    if not is_fair_option(fair):
        raise InvalidConfig(key="fair", reason=f"{fair!r} is neither 'key' nor such as 'header:tenant'")
    check_fair_order("fair", fair, order)
    return fair


def check_fair_order(key: str, fair: str, order: str) -> None:
    """Raise InvalidConfig for the setting `key`, unless these turns are possible with this order."""
    if order != "none" and (fair, order) != ("key", "key"):
        raise InvalidConfig(key=key, reason="with an order, only keys can take turns: set both to 'key'")

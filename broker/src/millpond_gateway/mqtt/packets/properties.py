"""The properties of version 5 (section 2.2.2), as one value with a field for each."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Properties:
    """The properties of one packet. A property that was not sent is None, or an empty tuple. `fields` checks
    which kinds of packets may have which properties.
    """

    payload_format: int | None = None
    """1 if the payload is UTF-8 text."""
    message_expiry_s: int | None = None
    content_type: str | None = None
    response_topic: str | None = None
    correlation_data: bytes | None = None
    subscription_ids: tuple[int, ...] = ()
    """A SUBSCRIBE has at most one identifier. A PUBLISH has one for each matching subscription with an id."""
    session_expiry_s: int | None = None
    assigned_client_id: str | None = None
    server_keep_alive_s: int | None = None
    authentication_method: str | None = None
    authentication_data: bytes | None = None
    request_problem_information: int | None = None
    will_delay_s: int | None = None
    request_response_information: int | None = None
    response_information: str | None = None
    server_reference: str | None = None
    reason_string: str | None = None
    receive_max: int | None = None
    topic_alias_max: int | None = None
    topic_alias: int | None = None
    qos_max: int | None = None
    retain_available: int | None = None
    user_properties: tuple[tuple[str, str], ...] = ()
    """Name and value pairs, in the order in which they were sent. Names may repeat."""
    packet_bytes_max: int | None = None
    wildcard_subscription_available: int | None = None
    subscription_ids_available: int | None = None
    shared_subscription_available: int | None = None

    def __repr__(self) -> str:
        """Show only the properties that were sent."""
        values = ((each.name, getattr(self, each.name)) for each in fields(self))
        shown = ", ".join(f"{name}={value!r}" for name, value in values if value not in (None, ()))
        return f"Properties({shown})"

    def user_property(self, name: str) -> str | None:
        """Return the value of the last user property with this name, or None."""
        return next((value for key, value in reversed(self.user_properties) if key == name), None)


NO_PROPERTIES: Final = Properties()
"""The empty properties, which all packets of version 3.1.1 and most of version 5 have."""

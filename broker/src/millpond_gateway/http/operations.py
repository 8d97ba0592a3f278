"""`Operation` declares a route with its types, from which requests are parsed and OpenAPI is generated.

Each module in `routes/` lists its operations in `OPERATIONS`. `app` serves them, and `openapi` describes
them. The types of parameters that many routes share are here too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple

import msgspec
from starlette.requests import Request

from millpond.errors import InvalidRequest
from millpond_gateway.http.headers import header_of

if TYPE_CHECKING:
    from millpond_gateway.http.gateway import Gateway

Count = Annotated[int, msgspec.Meta(ge=1, le=10_000)]
Offset = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Partition = Annotated[int, msgspec.Meta(ge=0, le=(1 << 31) - 1)]
TIME_MS_MAX: Final = (1 << 47) - 1
Time = (
    Annotated[int, msgspec.Meta(ge=0, le=TIME_MS_MAX, description="Milliseconds since 1970 UTC.")]
    | Annotated[
        str, msgspec.Meta(description="ISO 8601, with a time zone.", examples=["2025-01-31T09:00:00Z"])
    ]
)
"""A time in a request: milliseconds since 1970, or ISO 8601. `milliseconds_of` converts it."""

Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
Priority = Literal["critical", "high", "normal", "low", "background"]
Wait = Annotated[float, msgspec.Meta(ge=0, le=60, description="Seconds to wait if there is nothing yet.")]
GroupName = Annotated[str, msgspec.Meta(max_length=249, examples=["mailer"])]
TopicName = Annotated[str, msgspec.Meta(max_length=249, examples=["orders"])]


EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def milliseconds_of(time: int | str | None, name: str) -> int | None:
    """Convert the `Time` in the field `name` to milliseconds since 1970. Raises InvalidRequest."""
    if isinstance(time, str):
        time = int(time) if time.isdecimal() and len(time) < 30 else _parse_iso_time(time, name)
    if time is not None and 10**9 <= time < 10**10:  # as milliseconds, this would be in 1970
        raise InvalidRequest(reason=f"{name}={time} looks like seconds; use milliseconds")
    if time is not None and not 0 <= time <= TIME_MS_MAX:
        raise InvalidRequest(reason=f"{name}: must be from 0 to {TIME_MS_MAX} milliseconds since 1970")
    return time


def datetime_of(time: int | str, name: str) -> datetime:
    """Convert the `Time` in the field `name` to a datetime. Raises InvalidRequest."""
    return EPOCH + timedelta(milliseconds=milliseconds_of(time, name) or 0)


def to_milliseconds(at: datetime) -> int:
    """Convert a datetime to milliseconds since 1970, for an answer."""
    return (at - EPOCH) // timedelta(milliseconds=1)


def _parse_iso_time(text: str, name: str) -> int:
    date_end = len("2025-01-31T")
    try:  # in a query string, the + of a time zone arrives as a space
        found = datetime.fromisoformat(text[:date_end] + text[date_end:].replace(" ", "+").upper())
    except ValueError:
        what = "must be milliseconds since 1970, or a time such as 2025-01-31T09:00:00Z"
        raise InvalidRequest(reason=f"{name}: {what}") from None
    if found.tzinfo is None:
        raise InvalidRequest(reason=f"{name}: {text!r} has no time zone; add Z for UTC, or one like +01:00")
    return (found - EPOCH) // timedelta(milliseconds=1)


KEY_CHARACTERS_MAX: Final = 200
"""The longest Idempotency-Key. The SDK allows longer keys, which leaves room for the number that `sending`
appends when one request needs several calls.
"""


class HttpCall(NamedTuple):
    """An HTTP request, with its path parameters, query and body parsed into its operation's types."""

    request: Request
    path: Any
    query: Any
    body: Any

    @property
    def key(self) -> str | None:
        """The request's Idempotency-Key. Raises InvalidRequest."""
        key = header_of(self.request, b"idempotency-key")
        if key is not None and not 0 < len(key) <= KEY_CHARACTERS_MAX:
            raise InvalidRequest(reason=f"Idempotency-Key must have 1 to {KEY_CHARACTERS_MAX} characters")
        return key


@dataclass(frozen=True, kw_only=True)
class Operation:
    """One method of one route. The docstring of `run` is its description in the OpenAPI document."""

    method: str
    path: str
    run: Callable[[Gateway, HttpCall], Awaitable[Any]]
    """The handler. It returns a value that is encoded as JSON, or a finished `Response`."""
    answer: Any = None
    """The type of the answer, for the OpenAPI document."""
    query: type[msgspec.Struct] | None = None
    """The type of `HttpCall.query`."""
    body: Any = None
    """The type of `HttpCall.body`."""
    is_body_optional: bool = False
    takes_bytes: bool = False
    """Whether a body need not be JSON. `run` then gets the `Body`, and parses it itself."""
    takes_key: bool = False
    """Whether a request may have the header Idempotency-Key."""
    status: int = 200
    """The HTTP status of a success. With 204, the answer has no body."""
    answer_type: str = "application/json"
    """The media type of the answer, for the OpenAPI document."""
    path_types: Any = None
    """The struct for `HttpCall.path`. None: each parameter is a `str`, and `topic` is a `TopicName`."""

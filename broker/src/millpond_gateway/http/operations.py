"""`Operation` declares a route with its types, from which requests are parsed and OpenAPI is generated."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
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
Timestamp = Annotated[int, msgspec.Meta(ge=0, le=(1 << 47) - 1, description="Milliseconds since 1970 UTC.")]

Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
Priority = Literal["critical", "high", "normal", "low", "background"]
Wait = Annotated[float, msgspec.Meta(ge=0, le=60, description="Seconds to wait if there is nothing yet.")]
GroupName = Annotated[str, msgspec.Meta(max_length=249, examples=["mailer"])]
TopicName = Annotated[str, msgspec.Meta(max_length=249, examples=["orders"])]


def check_milliseconds(**times: int | None) -> None:
    """Raise ValueError for a time that looks like seconds: as milliseconds it would be in 1970."""
    for name, time in times.items():
        if time is not None and 10**9 <= time < 10**10:
            raise ValueError(f"{name}={time} looks like seconds; use milliseconds")


KEY_CHARACTERS_MAX: Final = 200
"""The longest Idempotency-Key. The SDK takes some more characters, which tell parts of a request apart."""


class Call(NamedTuple):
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
    """One method of one route. The docstring of `run` is its description.

    `path_types` are the types of the parameters in the path that are not names of topics or groups.
    """

    method: str
    path: str
    run: Callable[[Gateway, Call], Awaitable[Any]]
    answer: Any = None
    query: type[msgspec.Struct] | None = None
    body: Any = None
    plain_body: Any = None
    """A narrower type for most bodies, which is read much faster."""
    is_body_optional: bool = False
    takes_bytes: bool = False
    """Whether a body that is not JSON is accepted, as the value of a message."""
    takes_key: bool = False
    """Whether a request may have the header Idempotency-Key."""
    status: int = 200
    answer_type: str = "application/json"
    path_types: Any = None

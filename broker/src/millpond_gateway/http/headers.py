"""Fast lookup of request headers, for the code that every request passes."""

from __future__ import annotations

from starlette.requests import Request


def header_of(request: Request, name: bytes) -> str | None:
    """Return the first header with this lower-case name.

    The headers are indexed once: Starlette scans all of them for each lookup, and a request needs eight.
    """
    known: dict[bytes, bytes] | None = request.scope.get("millpond")
    if known is None:
        # Reversed, so that the first of several headers with the same name wins.
        known = request.scope["millpond"] = dict(reversed(request.scope["headers"]))
    value = known.get(name)
    return None if value is None else value.decode("latin-1")

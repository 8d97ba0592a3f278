"""Serves the files of the console and of the API's documentation, for `app`.

They are read once, when the gateway starts. An upgrade replaces them on disk while the gateway runs, and the
scripts of the next release would call routes that this process does not have.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final, NamedTuple

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

STATIC: Final = Path(__file__).parent / "static"
PAGE_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'self'; object-src 'none'; form-action 'none'; frame-ancestors 'none'; base-uri 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",  # browsers revalidate each file, so they never mix two versions
}
_MEDIA_TYPES: Final = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}


class _File(NamedTuple):
    content: bytes
    media_type: str
    etag: str


class StaticFiles:
    """All files below a directory, in memory. Raises OSError."""

    def __init__(self, directory: Path = STATIC) -> None:
        paths = [path for path in directory.rglob("*") if path.is_file()]
        self._files = {path.relative_to(directory).as_posix(): _read(path) for path in paths}

    async def named(self, name: str, request: Request) -> Response:
        """Answer with this file, or with 304 if the browser has it. Raises HTTPException if there is none."""
        file = self._files.get(name)
        if file is None:
            raise HTTPException(404)
        headers = {**PAGE_HEADERS, "ETag": file.etag}
        if file.etag in request.headers.get("If-None-Match", ""):
            return Response(status_code=304, headers=headers)
        return Response(file.content, media_type=file.media_type, headers=headers)

    async def by_path(self, request: Request) -> Response:
        """Answer with the file that the route's parameter `name` names."""
        return await self.named(request.path_params["name"], request)


def _read(path: Path) -> _File:
    content = path.read_bytes()
    digest = hashlib.sha256(content).hexdigest()[:32]
    return _File(content, _MEDIA_TYPES.get(path.suffix, "text/plain"), f'"{digest}"')

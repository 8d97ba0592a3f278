"""Backups in a bucket of an object store, through obstore, which knows S3, Google Cloud Storage and Azure.

Keys and endpoints come from the environment, under the names that the tools of each store use. They are
checked first, because the library panics on some mistakes. Requests to an unavailable store are retried.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

from millpond.backup.bucket_lock import BucketLock
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidConfig

_log: Final = logging.getLogger(__name__)

T = TypeVar("T")

PARTS_AT_ONCE: Final = 4
"""Parts of a file uploaded in parallel. Each has 5 MiB and by default 30 seconds; fewer suit slow links."""
AWAY_SECONDS: Final = 120.0
"""How long an unavailable store is retried by default: enough for a restart."""
PAUSE_SECONDS: Final = (0.2, 0.5, 1.0, 2.0, 5.0)
"""The pauses after consecutive failures. The last one repeats."""
LIBRARY_RETRIES: Final = 2
"""The library's own quick retries of a request. They save a multipart upload from beginning again."""
_PREFIXES: Final[Mapping[str, tuple[str, ...]]] = {
    **dict.fromkeys(("s3", "s3a"), ("AWS_",)),
    "gs": ("GOOGLE_",),
    **dict.fromkeys(("az", "adl", "azure", "abfs", "abfss"), ("AZURE_",)),
    **dict.fromkeys(("http", "https"), ("AWS_", "AZURE_")),
}
"""The URL schemes, and the prefixes of each one's environment variables."""
_ENDPOINT: Final = re.compile(r"(AWS|AZURE|AZURE_STORAGE)_ENDPOINT(_URL(_S3)?)?|GOOGLE_BASE_URL")
_WORD: Final = re.compile(r".*_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|TOKEN|REGION|ACCOUNT_NAME)")
"""Variables whose values go into headers and host names."""
_MESSAGE: Final = re.compile(r"<Message>([^<]+)</Message>")
"""The store's own message in an error response of S3 and compatible stores."""
_TRANSIENT_ERROR: Final = re.compile(
    r"HTTP error: (?!builder)|status code: (408|429|50[0234])|<Code>RequestTimeout<"
)
_NO_CREDENTIALS: Final = re.compile(r"/latest/api/token|/computeMetadata/|/metadata/identity/")
"""Matches errors of requests to a cloud's metadata service, which the library makes if it has no credentials.
"""


def check_settings(url: str, environment: Mapping[str, str]) -> None:
    """Raise InvalidConfig for a URL or a variable that no store can work with. No error shows a value."""
    scheme = url.partition("://")[0].lower()
    if scheme not in _PREFIXES:
        why = "keeps nothing" if scheme == "memory" else "is not a known kind of store"
        advice = "use a directory, or a URL that begins with file://, s3://, gs:// or az://"
        raise InvalidConfig(key="URL", reason=f"{scheme}:// {why}; {advice}")
    for name, value in environment.items():
        if not name.startswith(_PREFIXES[scheme]):
            continue
        if _WORD.fullmatch(name) and not re.fullmatch(r"[!-~]*", value):
            raise InvalidConfig(key=name, reason="it has a space, a line break or a character beyond ASCII")
        if not _ENDPOINT.fullmatch(name):
            continue
        if not _is_valid_endpoint_url(value):
            raise InvalidConfig(key=name, reason="it must be a URL such as https://HOST or https://HOST:PORT")
        allowed = environment.get("AWS_ALLOW_HTTP", "").lower() in ("1", "true", "on", "yes", "y")
        if name.startswith("AWS_") and value.lower().startswith("http:") and not allowed:
            raise InvalidConfig(key=name, reason="it is not encrypted; AWS_ALLOW_HTTP=true allows that")


def _is_valid_endpoint_url(text: str) -> bool:
    try:
        return bool(re.fullmatch(r"(?i:https?)://[\w.:@%/\[\]~-]+", text, re.ASCII)) and (
            urlsplit(text).port != 0 and bool(urlsplit(text).hostname)
        )
    except ValueError:
        return False


class ObjectStore:
    """Stores backups in a bucket. Implements `Store`, and `Conditional` for its lock. Raises InvalidConfig
    for bad settings, and OSError if the store refuses a request or is unavailable for `timeout` seconds.
    """

    def __init__(self, url: str, *, timeout: Duration = AWAY_SECONDS) -> None:
        check_settings(url, os.environ)
        try:
            import obstore  # noqa: PLC0415 - in an extra
            from obstore.store import from_url  # noqa: PLC0415 - likewise
        except ImportError:
            raise ModuleNotFoundError(
                f"{url} needs the extra backup: pip install 'millpond[backup,cli]'"
            ) from None
        self.where = url
        self._api: Any = obstore
        self._timeout = in_seconds(timeout)
        self._is_unavailable = False
        self._lock = BucketLock(self)
        try:
            self._store: Any = from_url(url, retry_config={"max_retries": LIBRARY_RETRIES})
        except (self._api.exceptions.BaseError, ValueError) as error:
            raise InvalidConfig(key=url, reason=_store_message(error)) from None

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Hold the bucket's lock. Raises DirectoryInUse, as does every write once the lock is lost."""
        async with self._lock.held():
            yield

    async def names(self, folder: str) -> list[str]:
        return sorted(await self.sizes(folder))

    async def sizes(self, folder: str) -> dict[str, int]:
        async def ask() -> dict[str, int]:
            pages = self._api.list(self._store, prefix=folder)
            return {meta["path"]: meta["size"] async for page in pages for meta in page}

        return await self._with_retries(ask)

    async def read(self, name: str, at: int = 0, size: int | None = None) -> bytes:
        if size is None:
            return (await self.read_version(name))[0][at:]
        get = self._api.get_range_async
        return bytes(await self._with_retries(lambda: get(self._store, name, start=at, length=size)))

    async def read_version(self, name: str) -> tuple[bytes, Any]:
        async def ask() -> tuple[bytes, Any]:
            found = await self._api.get_async(self._store, name)
            version = _object_version(found.meta)
            return bytes(await found.bytes_async()), version

        return await self._with_retries(ask)

    async def write(self, name: str, data: bytes) -> None:
        async def put() -> None:
            await self._lock.check()
            await self._api.put_async(self._store, name, data, max_concurrency=PARTS_AT_ONCE)

        await self._with_retries(put)
        await self._lock.check()  # a backup that took over meanwhile may have removed needed files

    async def write_if(self, name: str, data: bytes, version: Any) -> Any:
        async def put() -> Any:
            errors = self._api.exceptions
            try:
                mode = "create" if version is None else version
                if mode and (
                    new := _object_version(await self._api.put_async(self._store, name, data, mode=mode))
                ):
                    return new
                raise NotImplementedError  # the store reports no versions
            except (errors.AlreadyExistsError, errors.PreconditionError):
                return None
            except errors.BaseError as error:
                if isinstance(error, errors.NotSupportedError) or "status code: 501" in str(error):
                    raise NotImplementedError from None
                raise

        return await self._with_retries(put)

    async def remove(self, name: str) -> None:
        async def delete() -> None:
            await self._lock.check()
            await self._api.delete_async(self._store, name)

        with suppress(FileNotFoundError):
            await self._with_retries(delete)

    async def _with_retries(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Retry a request while the store is unavailable. Errors are raised with a one-line reason."""
        loop = asyncio.get_running_loop()
        failures = 0
        until = 0.0
        while True:
            try:
                answer = await ask()
            except FileNotFoundError as error:
                raise FileNotFoundError(errno.ENOENT, _store_message(error), self.where) from None
            except self._api.exceptions.BaseError as error:
                until = until if failures else loop.time() + self._timeout
                if not is_away(error) or loop.time() >= until:
                    code = errno.EIO if is_away(error) else errno.EPERM  # the store has refused
                    raise OSError(code, _store_message(error), self.where) from None
                if not self._is_unavailable:
                    self._is_unavailable = True
                    _log.warning("%s; trying again for %g s", _store_message(error), self._timeout)
            except Exception as error:  # the class of the library's panics cannot be imported
                if type(error).__name__ != "RustPanic":
                    raise
                reason = "no request can be made from this URL and the settings in the environment"
                raise InvalidConfig(key=self.where, reason=reason) from None
            else:
                self._is_unavailable = False
                return answer
            await asyncio.sleep(
                min(PAUSE_SECONDS[min(failures, len(PAUSE_SECONDS) - 1)], until - loop.time())
            )
            failures += 1


def _object_version(meta: Mapping[str, Any]) -> dict[str, Any]:
    return {key: meta[key] for key in ("e_tag", "version") if meta[key] is not None}


def is_away(error: Exception) -> bool:
    """Whether a request failed for a transient reason. Only the text of the library's error tells."""
    text = str(error)
    return (
        bool(_TRANSIENT_ERROR.search(text))
        and not _NO_CREDENTIALS.search(text)
        and "InvalidCertificate" not in text
    )


def _store_message(error: Exception) -> str:
    """Extract the store's own message from an error, or else the first line."""
    text = str(error)
    line = text.partition("\n")[0]
    if _NO_CREDENTIALS.search(line):
        return "the environment has no credentials for the store, and the machine's cloud gives none"
    if "InvalidCertificate" in text:
        return "the store's certificate is not trusted, has expired, or is for another name"
    found = _MESSAGE.search(text)
    return re.sub(r"^Generic \w+ error: ", "", line) if found is None else found[1]

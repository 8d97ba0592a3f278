"""Loads the TLS certificates of gateways' ports, and loads them again when their files change."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from millpond.errors import InvalidConfig
from millpond.gateways import why_clients_refuse

RENEW_SECONDS: Final = 2.0
"""How often the files are checked for changes."""

_log: Final = logging.getLogger("millpond")


def load_tls_context(files: Sequence[str], option: str) -> ssl.SSLContext | None:
    """Return the TLS context for a certificate and its key, in one file or two. Without files, return None.

    Raises InvalidConfig with the name of the option for files that cannot be used.
    """
    if not files:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(files[0], files[-1])
    except OSError as error:  # includes SSLError
        raise unusable_files_error(files, option, error) from None
    return context


def unusable_files_error(files: Sequence[str], option: str, error: OSError) -> InvalidConfig:
    """Return the InvalidConfig for certificate or key files that cannot be loaded."""
    reason = f"{' and '.join(files)} cannot be used: {error.strerror or error}"
    if isinstance(error, ssl.SSLError):
        reason += "; they must be in PEM format, and not saved as UTF-16"
    return InvalidConfig(key=option, reason=reason)


@asynccontextmanager
async def reloading_certificate(context: ssl.SSLContext | None, files: Sequence[str]) -> AsyncIterator[None]:
    """While the block runs, reload the certificate whenever its files change. New files are taken over only
    if they pass a trial handshake.
    """
    if context is None:
        yield
        return
    seen = await asyncio.to_thread(_modification_times, files)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(_reload_on_change(context, files, seen), name="gateway-certificate")
        try:
            yield
        finally:
            task.cancel()


async def _reload_on_change(context: ssl.SSLContext, files: Sequence[str], seen: list[int]) -> None:
    """Poll the files, until cancelled. `seen`: the modification times of the files that are in use."""
    refused = seen
    failures = 0
    while True:
        await asyncio.sleep(RENEW_SECONDS)
        now = await asyncio.to_thread(_modification_times, files)
        if now == seen:
            continue
        try:
            reason = await asyncio.to_thread(why_clients_refuse, files[0], files[-1])
        except OSError as error:
            reason = str(error)
        if now != await asyncio.to_thread(_modification_times, files):
            continue  # the files changed again during the trial, so its result says nothing
        if reason is None:
            try:
                context.load_cert_chain(files[0], files[-1])
            except OSError as error:
                reason = str(error)
            else:
                seen = now
                continue
        refused, failures = now, failures + 1 if now == refused else 1
        # The first failure is not logged: only one of the two files may have been replaced so far.
        if failures == 2:
            _log.error("the certificate in %s is not taken over, and the old one stays: %s", files[0], reason)


def _modification_times(files: Sequence[str]) -> list[int]:
    return [Path(file).stat().st_mtime_ns if Path(file).exists() else 0 for file in files]

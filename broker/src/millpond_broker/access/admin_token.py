"""The first administrator's credential: a token in the broker's data directory.

The file gives nothing away, since anyone who can read that directory can read all data anyway. Every broker
of the cluster accepts the token. If it is missing or was revoked, the next start replaces it.

A new cluster can also be given a token that was made beforehand: the *first token*
(`security.first_token_file`).

`AdminToken.provide` runs at each start.

The voter with the lowest id stores the first token. If storing a broker's own token takes over ten seconds,
the broker becomes ready before the file exists, and logs why.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from millpond._platform.files import replace_file
from millpond.wire.credentials import SECRET_BYTES, hash_of, is_principal_name, make_token, token_id_of
from millpond.wire.errors import InvalidConfig, MillpondError
from millpond.wire.text_files import text_of
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.commands import SetToken
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.system import Clock, until_stopped

_log: Final = logging.getLogger(__name__)

FILE: Final = "admin-token"
OWN_PREFIX: Final = "admin-"
"""The prefix of the ids of the tokens that brokers write to their data directories. The broker's id
follows.
"""
FILE_BYTES_MAX: Final = 4096
PROPOSAL_BACKOFF: Final = Backoff.fixed(1.0)
"""The pause after the proposal of a token failed with a retriable error."""
READY_SECONDS_MAX: Final = 10.0
"""How long a broker waits for its token before it reports itself ready anyway."""


class AdminToken:
    """Provides the administrator's token at startup. The broker is not ready while it waits for the token."""

    def __init__(
        self,
        broker_id: int,
        data_dir: Path,
        administrators: Sequence[str],
        clock: Clock,
        first_token: str | None = None,
    ) -> None:
        """`administrators` is empty if security is not required."""
        self._broker_id = broker_id
        self._first_token = first_token
        self._token_id = f"{OWN_PREFIX}{broker_id}"
        self._path = data_dir / FILE
        self._administrators = administrators
        self._clock = clock
        self.why_not_ready: str | None = None

    async def provide(
        self, tasks: asyncio.TaskGroup, metadata: Metadata, stopping: asyncio.Event
    ) -> list[asyncio.Task[None]]:
        """If security is required, ensure that the file has a valid token for the first administrator whose
        name a token can carry (certificates allow more names than tokens). Return the task that writes the
        file, which may still be running.

        Call this once the broker has joined: older metadata may not show that the token was revoked.
        """
        name = next(filter(is_principal_name, self._administrators), None)
        if name is None:
            return []
        writing = tasks.create_task(self._ensure_tokens(name, metadata), name="admin token")
        self.why_not_ready = "starting: waiting for the administrator's token"
        await until_stopped(stopping, asyncio.wait((writing,), timeout=READY_SECONDS_MAX))
        self.why_not_ready = None
        if not writing.done() and not stopping.is_set():
            reason = "not all brokers have joined, or no controller answers"
            event(_log, logging.WARNING, "admin_token_waits", reason=reason)
        return [writing]

    async def _ensure_tokens(self, name: str, metadata: Metadata) -> None:
        await _ensure_token(name, self._token_id, self._path, metadata, self._clock)
        if self._first_token is not None:
            await self._add_first_token(name, self._first_token, metadata)

    async def _add_first_token(self, name: str, token: str, metadata: Metadata) -> None:
        """Add the first token to the metadata, unless it may have been revoked.

        Only the voter with the lowest id adds it: storing a token again would end the calls that were made
        with it.
        """
        token_id = token_id_of(token)
        assert token_id is not None, "it was checked when it was read"

        def is_settled(image: MetadataImage) -> bool:
            return token_id in image.access.tokens or image.access.has_withdrawals

        def is_own_turn(image: MetadataImage) -> bool:
            return self._broker_id == min(image.voters, default=self._broker_id)

        await metadata.wait(lambda image: is_settled(image) or is_own_turn(image))
        if is_settled(metadata.image):
            return
        try:
            command = SetToken(token_id, name, hash_of(token), self._clock.now_ms())
            await _propose_with_retries(metadata, command)
        except MillpondError as error:
            event(_log, logging.ERROR, "admin_token_not_written", token=token_id, reason=str(error))


def read_first_token(path: Path | None) -> str | None:
    """Return the token in the file that `security.first_token_file` names, if any. Raises InvalidConfig."""
    if path is None:
        return None
    key = "security.first_token_file"
    try:
        if not path.is_file():  # opening a pipe would block until it has a writer
            raise InvalidConfig(key=key, reason=f"{path} is not a file")
        with path.open("rb") as file:
            token = text_of(file.read(FILE_BYTES_MAX), "replace").strip()
    except OSError as error:
        raise InvalidConfig(key=key, reason=f"{path} cannot be read: {error.strerror}") from None
    token_id = token_id_of(token)
    if token_id is None or token_id.startswith(OWN_PREFIX):
        reason = f"{path} does not have mpt_first_ and {2 * SECRET_BYTES} hexadecimal digits"
        raise InvalidConfig(key=key, reason=reason)
    return token


async def _ensure_token(name: str, token_id: str, path: Path, metadata: Metadata, clock: Clock) -> None:
    """Create a token and write it to the file (mode 0600), unless the file already has a valid one."""
    try:
        if (token := await asyncio.to_thread(_read_token, path)) is not None:
            known = metadata.image.access.tokens.get(token_id)
            if known is not None and (known.name, known.token_hash) == (name, hash_of(token)):
                return
        token = make_token(token_id, secrets.token_bytes(SECRET_BYTES))
        await _propose_with_retries(metadata, SetToken(token_id, name, hash_of(token), clock.now_ms()))
        # Last, so that the token works once the file appears.
        await asyncio.to_thread(replace_file, path, f"{token}\n".encode(), 0o600)
    except (OSError, MillpondError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        event(_log, logging.ERROR, "admin_token_not_written", path=str(path), reason=reason)
    else:
        event(_log, logging.INFO, "admin_token_written", path=str(path), principal=name)


async def _propose_with_retries(metadata: Metadata, command: SetToken) -> None:
    while True:
        try:
            await metadata.propose(command)
        except MillpondError as error:
            if not error.retriable:
                raise
            await asyncio.sleep(PROPOSAL_BACKOFF.fixed_s)
        else:
            return


def _read_token(path: Path) -> str | None:
    try:
        return text_of(path.read_bytes(), "replace").strip()
    except FileNotFoundError:
        return None

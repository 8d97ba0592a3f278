"""The broker's side of the checker process, which is killed if a request takes too long.

The child process runs `millpond_broker.schemas.checker`. `schemas.registry` has one for schemas, and
`schemas.record_checks` a pool of them for values.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Protocol

from millpond.wire.errors import BrokerNotReady, InvalidSchema
from millpond_broker.child_messages import to_line
from millpond_broker.schemas.checker.messages import (
    Answer,
    Compare,
    LoadSchema,
    Question,
    Read,
    ResolvedSchema,
    Stored,
    ValidateBatch,
    Verdict,
    decode_answer,
)

COMMAND: Final = (sys.executable, "-P", "-m", "millpond_broker.schemas.checker")
SECONDS_MAX: Final = 25.0
"""The wall-clock limit for one request. The process limits its CPU time itself. This limit is higher, because
on a busy machine the process gets only a part of the time.
"""
LINE_BYTES_MAX: Final = 64 << 20
"""The largest response."""


class SchemaChecker(Protocol):
    """Validates and compares schemas, and checks values against them."""

    async def read(self, schema: ResolvedSchema, *, normalize: bool, strict: bool = True) -> Stored:
        """Validate a schema, and return the form in which it is stored. Raises InvalidSchema."""

    async def compare(
        self, reader: ResolvedSchema, writer: ResolvedSchema, *, lenient: bool = False
    ) -> Sequence[str]:
        """Return the incompatibilities of a reader's schema with a writer's; empty if there are none. Raises
        InvalidSchema.
        """

    async def load_schema(self, question: LoadSchema) -> None:
        """Cache a schema, for values that carry its id. Raises InvalidSchema."""

    async def validate_batch(self, question: ValidateBatch) -> Verdict:
        """Return which values of a batch do not match their schemas. Raises InvalidSchema."""

    async def close(self) -> None:
        """Release all resources. No more requests follow."""


class _ProcessDied(Exception):
    """The process has died twice while handling a request."""


class ProcessChecker:
    """Checks schemas and values in a child process, which starts at the first request.

    A failure of the process to respond says nothing about a schema or a value, and raises BrokerNotReady.
    """

    def __init__(self, command: Sequence[str] = COMMAND, seconds_max: float = SECONDS_MAX) -> None:
        self._command = command
        self._seconds_max = seconds_max
        self._process: Process | None = None
        self._turn = asyncio.Lock()
        self._unread_responses = 0
        """How many responses are still unread. If a caller is cancelled, the next caller skips its response,
        so that the process can keep running.
        """
        self._is_closed = False

    async def read(self, schema: ResolvedSchema, *, normalize: bool, strict: bool = True) -> Stored:
        answer = await self._ask_about_schemas(Read(schema, normalize, strict))
        assert isinstance(answer, Stored), "it answers what it was asked"
        return answer

    async def compare(
        self, reader: ResolvedSchema, writer: ResolvedSchema, *, lenient: bool = False
    ) -> Sequence[str]:
        answer = await self._ask_about_schemas(Compare(reader, writer, lenient))
        assert not isinstance(answer, Stored | Verdict), "likewise"
        return answer

    async def load_schema(self, question: LoadSchema) -> None:
        await self._ask_about_values(question)

    async def validate_batch(self, question: ValidateBatch) -> Verdict:
        answer = await self._ask_about_values(question)
        assert isinstance(answer, Verdict), "likewise"
        return answer

    async def close(self) -> None:
        self._is_closed = True
        await self._stop_process()

    async def _stop_process(self) -> int | None:
        """End the process, and return its status."""
        process = self._process
        self._process = None
        if process is None:
            return None
        if process.stdout is None or not process.stdout.at_eof():  # otherwise it ends by itself
            with suppress(ProcessLookupError):
                process.kill()
        return await process.wait()

    async def _ask_about_schemas(self, question: Question) -> Answer:
        try:
            return await self._ask(question)
        except _ProcessDied:
            if self._is_closed:
                raise BrokerNotReady(reason="it is stopping") from None
            raise InvalidSchema(reason="checking it ends the process: it may take too much memory") from None

    async def _ask_about_values(self, question: Question) -> Answer:
        try:
            return await self._ask(question)
        except _ProcessDied:
            raise BrokerNotReady(reason="the process that checks values has failed") from None

    async def _ask(self, question: Question) -> Answer:
        """Send a request and return the response. If the process dies, a new one gets the request once
        more.
        """
        line = to_line(question)
        async with self._turn:
            for _ in range(2):  # something other than this request may have ended the process
                try:
                    async with asyncio.timeout(self._seconds_max):
                        answer = await self._exchange(line)
                except TimeoutError:
                    await self._stop_process()
                    reason = f"schemas were not checked within {self._seconds_max:.3g} s"
                    raise BrokerNotReady(reason=reason) from None
                except OSError:
                    answer = b""
                if answer:
                    return decode_answer(answer)
                # SIGPROF means that the process has used up its CPU time. If several responses are unread,
                # the request of a cancelled caller may be to blame, and not this one.
                is_alone = self._unread_responses <= 1
                if await self._stop_process() == -signal.SIGPROF and is_alone:
                    raise InvalidSchema(reason="it takes too long to check it: it is too complicated")
                if self._is_closed:
                    break
            raise _ProcessDied

    async def _exchange(self, line: bytes) -> bytes:
        """Send a line to the process, which is started if needed. Return its response; empty if it has
        ended.
        """
        if self._is_closed:
            return b""
        if self._process is None or self._process.returncode is not None:
            self._unread_responses = 0
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=PIPE,
                stdout=PIPE,
                stderr=DEVNULL,
                limit=LINE_BYTES_MAX,
                # Ctrl-C must not end the child: a stopping broker still answers requests
                process_group=0,
            )
        stdin = self._process.stdin
        stdout = self._process.stdout
        assert stdin is not None, "it is a pipe"
        assert stdout is not None, "likewise"
        stdin.write(line)
        self._unread_responses += 1
        await stdin.drain()
        while answer := await stdout.readline():
            self._unread_responses -= 1
            if not self._unread_responses:
                break
        return answer

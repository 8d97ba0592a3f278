"""Requests and replies over control streams (`control_messages`).

A `ControlChannel` is one stream: it numbers its own requests, and passes those of the other side to a
handler. A `ControlClient` keeps a channel to the broker that is currently the target, and opens another when
the target changes. `ask_once` opens a stream for a single request.

Nothing here repeats a request. After `Unanswered`, the caller decides whether that is safe.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Final, NamedTuple

from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Asked, Failed, Question, Replied, Reply
from millpond_broker.peers.port import (
    Peer,
    PeerStream,
    PeerStreams,
    PeerUnreachable,
    Purpose,
    StreamClosed,
    deliver,
)

_log: Final = logging.getLogger(__name__)

QUESTIONS_MAX: Final = 512
"""The limit for unanswered requests on each side of a stream; it is higher than the limit for a broker's
proposals."""
OPEN_SECONDS_MAX: Final = 1.0
"""The time-out for opening a stream: a third of a session, so that one failed attempt does not end the
session."""

Answer = Callable[[Peer, Question], Reply | Awaitable[Reply]]
"""Answers a request of a peer, at once or later. An answer that is not finished is cancelled when the stream
ends."""


class Unanswered(Exception):
    """There was no answer: no target, no stream, a broken one, or a time-out. The request may have been
    carried out, unless `was_asked` is False.
    """

    def __init__(self, reason: str, *, was_asked: bool) -> None:
        super().__init__(reason)
        self.was_asked = was_asked


def refuse_requests(_peer: Peer, question: Question) -> Reply:
    """Refuse all requests; for channels that only send them."""
    return Failed(f"{type(question).__name__} is not supported on this stream")


class ControlChannel:
    """One control stream. `run` receives its messages, and when it returns, all requests have ended."""

    def __init__(self, stream: PeerStream, answer: Answer) -> None:
        self._stream = stream
        self._answer = answer
        self._waiting: dict[int, asyncio.Future[Reply]] = {}  # at most QUESTIONS_MAX
        self._answering: set[asyncio.Task[None]] = set()  # at most QUESTIONS_MAX
        self._last_number = 0
        self.is_over = False

    @property
    def peer(self) -> Peer:
        """The peer at the other end."""
        return self._stream.peer

    async def run(self) -> None:
        """Answer requests and deliver replies until the stream ends. Unanswered requests then fail."""
        try:
            await deliver(self._stream, self._dispatch_messages)
        except StreamClosed:
            pass
        finally:
            self.close()
            for task in self._answering:
                task.cancel()
            if self._answering:
                await asyncio.wait(self._answering)

    async def ask(self, question: Question, seconds: float) -> Reply:
        """Send a request and return the reply. Raises Unanswered."""
        if self.is_over:
            raise Unanswered("the stream has ended", was_asked=False)
        if len(self._waiting) >= QUESTIONS_MAX:
            raise Unanswered(f"the limit of {QUESTIONS_MAX} unanswered requests is reached", was_asked=False)
        self._last_number += 1
        number = self._last_number
        reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._waiting[number] = reply
        try:
            self._stream.send(Asked(number, question))
            async with asyncio.timeout(seconds):
                return await reply
        except TimeoutError:
            raise Unanswered(f"no answer within {seconds:.3g} s", was_asked=True) from None
        finally:
            del self._waiting[number]

    def close(self) -> None:
        """End the stream. Unanswered requests fail, and `run` returns."""
        self.is_over = True
        self._stream.close()
        for reply in self._waiting.values():
            if not reply.done():
                reply.set_exception(Unanswered("the stream broke", was_asked=True))

    def _dispatch_messages(self, messages: list[Asked | Replied]) -> None:
        for message in messages:
            if isinstance(message, Asked):
                self._handle_request(message)
            else:
                reply = self._waiting.get(message.number)
                if reply is not None and not reply.done():  # else its request has timed out or failed
                    reply.set_result(message.reply)

    def _handle_request(self, asked: Asked) -> None:
        if len(self._answering) >= QUESTIONS_MAX:
            self._stream.send(Replied(asked.number, Failed(f"more than {QUESTIONS_MAX} requests")))
            return
        answer = self._answer(self._stream.peer, asked.question)
        if isinstance(answer, Awaitable):
            # This object owns the task: `run` ends it.
            task = asyncio.Task(self._answer_later(asked.number, answer), name="answer")
            self._answering.add(task)
            task.add_done_callback(self._answering.discard)
            if isinstance(answer, Coroutine):
                # If the task is cancelled before its first step, the coroutine was never awaited.
                task.add_done_callback(lambda _task: answer.close())
        else:
            self._stream.send(Replied(asked.number, answer))

    async def _answer_later(self, number: int, answer: Awaitable[Reply]) -> None:
        try:
            reply = await answer
        except Exception as error:  # the top level of a task: a bug must fail only one request
            event(_log, logging.ERROR, "question_failed", peer=self._stream.peer.broker_id, trace=error)
            reply = Failed(f"{type(error).__name__} while answering")
        self._stream.send(Replied(number, reply))


class Target(NamedTuple):
    """The id and the address of a broker."""

    broker_id: int
    address: str


class _OpenChannel(NamedTuple):
    """A channel, and the broker to which it leads."""

    target: Target
    channel: ControlChannel


class ControlClient:
    """Sends requests to the broker that `target` currently returns, on one stream."""

    def __init__(
        self,
        streams: PeerStreams,
        target: Callable[[], Target | None],
        purpose: Purpose = Purpose.CONTROL,
    ) -> None:
        self._streams = streams
        self._target = target
        self._purpose = purpose
        self._opening = asyncio.Lock()
        self._open: _OpenChannel | None = None
        self._running: set[asyncio.Task[None]] = set()  # the current channel, and those that are ending
        self._is_closed = False

    async def ask(self, question: Question, seconds: float) -> Reply:
        """Send a request and return the reply, within `seconds` plus the allowance for the distance. Raises
        Unanswered.
        """
        loop = asyncio.get_running_loop()
        if (target := self._target()) is not None:
            seconds += self._streams.allowance(target.broker_id)
        give_up_at = loop.time() + seconds
        try:
            async with asyncio.timeout_at(give_up_at):
                channel = await self._open_channel()
        except TimeoutError:
            raise Unanswered(f"no stream within {seconds:.3g} s", was_asked=False) from None
        return await channel.ask(question, max(0.0, give_up_at - loop.time()))

    def follow(self) -> None:
        """Stop waiting for replies of the previous target, if the target has changed."""
        if self._open is not None and self._open.target != self._target():
            self.hang_up()

    def hang_up(self) -> None:
        """Close the stream. The next request opens another."""
        if self._open is not None:
            self._open.channel.close()
            self._open = None

    async def close(self) -> None:
        """Close the client. Unanswered requests fail."""
        self._is_closed = True
        self.hang_up()
        if self._running:
            await asyncio.wait(self._running)

    async def _open_channel(self) -> ControlChannel:
        """Return the channel to the current target, opening it if need be. Raises Unanswered."""
        async with self._opening:
            target = self._target()
            if self._is_closed or target is None:
                raise Unanswered("no broker is known that could answer", was_asked=False)
            if self._open is not None:
                open_target, channel = self._open
                if open_target == target and not channel.is_over:
                    return channel
            self.hang_up()
            try:
                stream = await self._streams.open(*target, self._purpose, OPEN_SECONDS_MAX)
            except PeerUnreachable as error:
                raise Unanswered(f"broker {target.broker_id}: {error}", was_asked=False) from None
            channel = ControlChannel(stream, refuse_requests)
            # This object owns the task: `close` awaits it.
            task = asyncio.Task(channel.run(), name=f"control channel to broker {target.broker_id}")
            self._running.add(task)
            task.add_done_callback(self._running.discard)
            self._open = _OpenChannel(target, channel)
            if self._is_closed:  # closed while the stream was opened
                self.hang_up()
            return channel


async def ask_once(streams: PeerStreams, target: Target, question: Question, seconds: float) -> Reply:
    """Send one request on a stream of its own, with a time-out for everything. Raises Unanswered."""
    client = ControlClient(streams, lambda: target)
    try:
        return await client.ask(question, seconds)
    finally:
        await client.close()

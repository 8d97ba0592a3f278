"""The channel to one broker: calls and streams to one address, with their failures as typed errors.

`connection.py` keeps a `Link` for each address. Every call carries the client's credentials, and names the
cluster and the member that it is meant for (rules N1 and N3). A link never repeats a call; its caller
decides.

Calls normally use gRPC's core (`core_channels.py`). Where that cannot run, and in tunnels, they use `http2/`.
"""

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from socket import socket as Socket  # noqa: N812 - it is a class
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

import grpc
import grpc.aio
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message_factory import GetMessageClass

from millpond._core.cluster_view import TimedOut, Unreached, is_turned_away
from millpond._platform import system
from millpond._runner import forks  # noqa: F401 - it takes the sockets of links from forked children
from millpond._runtime import grpc_noise, process
from millpond._streams.frame_socket import FrameSocket, connect, framed
from millpond._streams.notices import SIGNS_KEY, TICKET_BYTES, WISH_KEY, Offer, wish
from millpond._transport.connection.authorization import Authorization, RenewableToken
from millpond._transport.connection.convert import call_metadata, error_in
from millpond._transport.connection.core_channels import CoreChannels
from millpond._transport.connection.proxies import BROKEN, ProxySigns
from millpond._transport.connection.tls import ClientTls, why_unreached
from millpond.v1 import metadata_pb2
from millpond.wire.addresses import join_address, split_address
from millpond.wire.cluster_id import BROKER_ID_KEY, CLUSTER_ID_KEY, OTHER_BROKER_KEY, OTHER_CLUSTER_KEY
from millpond.wire.errors import (
    ClusterUnavailable,
    InternalError,
    MillpondError,
    OperationTimeout,
    Outcome,
    Unauthenticated,
    UnsupportedFormat,
)
from millpond.wire.standby import MIRROR_HEADER

MESSAGE_BYTES_MAX: Final = 32 << 20
"""The message size limit of client and broker: the largest batch, plus room for framing."""

KEEPALIVE_MS: Final = 10_000
"""After this time without incoming data, the client pings the broker."""
KEEPALIVE_ANSWER_MS_MAX: Final = 10_000
"""How long a peer may take to answer a ping before the connection is closed."""
SILENT_SECONDS: Final = 3.5
"""If a stream is given up, and no other stream on its connection has heard anything for this long, new calls
use another connection (rule N4).
"""
LONG_CALL_SECONDS: Final = 30.0
"""During a call that may take longer than this, the client sends a small request every SPEAK_SECONDS.

A broker pings a client that was silent for 20 s, and hangs up 20 s later if the ping is still waiting behind
a large answer.
"""
SPEAK_SECONDS: Final = 10.0
_METADATA: Final = metadata_pb2.DESCRIPTOR.services_by_name["MetadataService"]
NOTHING: Final = metadata_pb2.DescribeRequest(topics=["."])
"""Asks for a topic with an invalid name, so that the answer has brokers but no topics."""

_OPTIONS: Final = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # Detects a peer that vanished or hangs, so that the metadata watch moves on to another broker. Brokers
    # allow pings twice as often.
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.keepalive_timeout_ms", KEEPALIVE_ANSWER_MS_MAX),
    ("grpc.http2.ping_timeout_ms", KEEPALIVE_ANSWER_MS_MAX),  # this one takes effect; its default is a minute
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # To size its window, gRPC would ping busy connections, and close those whose answer waits behind data.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 8 << 20),
    ("grpc.http2.max_frame_size", 4 << 20),
    ("grpc.client_idle_timeout_ms", 60_000),  # ends the attempts and connections of channels that were left
    # A restarting broker is back within a second. By default grpc waits up to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 2_000),  # also the timeout of one attempt to connect
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # A restarted broker may have a new IP address. By default grpc resolves names at most twice a minute.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),  # the client itself decides what to retry
    # Otherwise channels to one address would share a connection and its flow control.
    ("grpc.use_local_subchannel_pool", 1),
)


WRITE_ERRORS: Final = (grpc.aio.AioRpcError, grpc.aio.InternalError, asyncio.InvalidStateError)
"""Errors that a write or half-close raises on a stream that has ended. Which one depends on timing within
gRPC.
"""

Dial: TypeAlias = Callable[[], Awaitable[Socket]]
"""Opens a socket that leads to the link's broker through a tunnel."""


class Link:
    """The channel to one address. It lasts until its client closes, and reconnects by itself."""

    def __init__(
        self,
        address: str,
        client_id: str,
        check: Callable[[], None],
        tls: ClientTls | None = None,
        authorization: Authorization = None,
        *,
        is_direct: bool = False,
        is_blocking: bool = False,
    ) -> None:
        """`is_direct`: whether streams may move to direct connections."""
        self.address = address
        self.cluster_id = b""
        """The cluster that calls are meant for. Brokers of others refuse them, unless it is empty."""
        self.broker_id = 0
        """The member that calls are meant for. Others refuse them, unless it is 0."""
        self.role_since: Callable[[], int | None] = lambda: None
        """Returns `Connection.role_since`."""
        self.is_misled = False
        """Whether another member than `broker_id` has answered at the address, as behind a load balancer."""
        self.may_be_untrusted = False
        """Whether the latest failure was one to connect, for a reason that may be TLS; see `diagnose`."""
        self.direct_address = address
        """Where the latest direct connection (rule N5) went; `address` until there is one. A forked child
        closes the sockets to both addresses.
        """
        self._is_direct = is_direct
        self.direct_again_at = 0.0
        """No stream moves before this time of the loop's clock, because a direct connection has failed."""
        self.progress_at = 0.0
        """When a piece of a message last crossed the channel, on the loop's clock."""
        self.heard_at: float | None = None
        """When a stream last got a message on the current connection."""
        self._tls = tls
        self._credentials = None if tls is None else tls.credentials
        self._is_lost = False
        """Whether the latest failure was a lost connection. The next call then reloads the certificates."""
        self._is_late = False
        """Whether a handshake may have run out of time since the latest call began."""
        self._check = check
        """Raises ClientClosed or ForkedClient if the connection cannot be used."""
        self._client_id = client_id
        self.proxy = ProxySigns(address)
        self._token = authorization if isinstance(authorization, RenewableToken) else None
        self._metadata = call_metadata(
            client_id, None if isinstance(authorization, RenewableToken) else authorization
        )
        self._channel: Any = None if is_blocking else self._open()
        """Belongs to the event loop in which it was opened. A link for `call_now` alone has none."""
        self._callables: dict[tuple[Any, str, str, bool], Any] = {}
        """gRPC's callable for each method, by channel, service, method, and whether messages stay
        serialized.
        """
        self.on_unreached: Callable[[Link], None] = lambda _: None
        """Called when a call could not connect, or has reached another cluster or member."""
        self.is_tunnelled = False
        """Whether new calls go through a tunnel (rule N3)."""
        self._tunnel: Any = None
        self.breakable: set[Any] = set()
        """The streams in the tunnel that can be reopened without harm. They are broken off once the broker
        can be reached directly.
        """

    def renewable_token(self) -> str | None:
        """Return the header that a new call would send, if the client's token can be renewed."""
        return None if self._token is None else self._token.current()

    def go_through(self, dial: Dial | None) -> None:
        """Make new calls through the tunnel that `dial` opens. With None, make them directly again."""
        self.is_tunnelled = dial is not None
        self._callables.clear()
        if dial is not None:
            self._tunnel = self._tunnel or _without_core().Channel(self.address, self._tls, MESSAGE_BYTES_MAX)
            self._tunnel.dial = dial
        elif self._tunnel is not None:
            self._tunnel.leave_connection()
            while self.breakable:
                self.breakable.pop().break_off()

    def untunnelled(self) -> Link:
        """Return a link that bypasses the tunnel. It shares this link's channel, so it must not be closed."""
        twin = copy.copy(self)
        twin._leave_tunnel_behind()  # noqa: SLF001 - of this class
        return twin

    def for_other_loop(self, broker_id: int) -> Link:
        """Return a link to the same address with connections of its own, which any event loop can use. Its
        calls are meant for `broker_id`. The caller closes it.
        """
        twin = self.untunnelled()
        channel = _without_core().Channel(self.address, self._tls, MESSAGE_BYTES_MAX)
        twin.broker_id, twin._channel, twin._check = broker_id, channel, lambda: None  # noqa: SLF001 - as above
        return twin

    def _leave_tunnel_behind(self) -> None:
        self.is_tunnelled = False
        self._tunnel = None
        self._callables = {}
        self._is_lost = False
        self.on_unreached = lambda _: None

    def _open(self) -> Any:
        if not process.is_grpc_usable:
            return _without_core().Channel(self.address, self._tls, MESSAGE_BYTES_MAX)
        process.has_used_grpc = True
        grpc_noise.filter_asyncio_log()
        return CoreChannels(partial(_open_core, self.address, self._credentials))

    def leave_if_silent(self) -> None:
        """Make new calls on another connection, unless this one shows life. Call it after giving up
        a stream.
        """
        if self.heard_at is not None and asyncio.get_running_loop().time() >= self.heard_at + SILENT_SECONDS:
            self.heard_at = None
            (self._tunnel if self.is_tunnelled else self._channel).leave_connection()

    async def reconnect(self) -> None:
        """Make new direct calls on a new connection, which a balancer may give to another broker."""
        self.heard_at = None
        self._callables.clear()
        self._channel.leave_connection()
        if isinstance(self._channel, CoreChannels):
            await self._channel.close_left()

    def _keeping_channel(self, call: Any) -> Any:
        """Keep the channel of a call that has just begun open until `call` is done, and return `call`."""
        if not self.is_tunnelled and isinstance(self._channel, CoreChannels):
            self._channel.keep_for(call)
        return call

    def _open_blocking(self) -> Any:
        if not process.is_grpc_usable:
            return _without_core().BlockingChannel(self._open())
        if self._credentials is None:
            return grpc.insecure_channel(self.address, options=_OPTIONS)
        return grpc.secure_channel(self.address, self._credentials, options=_OPTIONS)

    def _reload_certificates(self) -> None:
        """Reopen the channel if the certificate files have changed since it was opened."""
        self._is_lost = False
        if self._tls is not None:
            self._tls.refresh()
            if self._tls.credentials is not self._credentials and process.is_grpc_usable:
                self._credentials = self._tls.credentials
                self._callables.clear()
                self._channel = self._open()  # gRPC closes a channel that nothing refers to

    async def call(self, service: ServiceDescriptor, method: str, request: Any, timeout: float) -> Any:
        """Send one request and return its response, within `timeout` seconds.

        Raises the typed error that the broker reports, OperationTimeout, ClusterUnavailable if the broker
        cannot be reached (it may have received the request), and InternalError for anything else.
        """
        self._check()
        if timeout <= 0:
            raise OperationTimeout(what=method, timeout=timeout)
        multicallable = self._callable(service, method, "unary_unary")
        under_way = self._keeping_channel(self._keepalive_for_call(timeout))
        try:
            return await self._start_call(multicallable, request, timeout=_on_grpc_clock(timeout))
        except grpc.aio.AioRpcError as error:
            raise self.error_of(error, method, timeout) from None
        except asyncio.CancelledError:
            # Closing the channel cancels its calls. This must not look like a cancellation of the awaiting
            # task.
            task = asyncio.current_task()
            if task is not None and not task.cancelling():
                self._check()
            raise
        finally:
            under_way.cancel()

    def _keepalive_for_call(self, timeout: float) -> asyncio.Future[None]:
        """Return a future that stands for a call that begins now. The caller cancels it when the call ends.

        For a long call on gRPC's core, it is a task that keeps speaking; see LONG_CALL_SECONDS.
        """
        speaks_itself = self.is_tunnelled or not isinstance(self._channel, CoreChannels)
        if timeout <= LONG_CALL_SECONDS or speaks_itself:
            return asyncio.get_running_loop().create_future()
        describe = self._callable(_METADATA, "Describe", "unary_unary")
        return asyncio.Task(self._keep_speaking(describe), name="millpond-speak")

    async def _keep_speaking(self, describe: Any) -> None:
        """Send small requests on the connection of `describe`, even after new calls have left it."""
        while True:
            await asyncio.sleep(SPEAK_SECONDS)
            with suppress(grpc.aio.AioRpcError, MillpondError):  # the call itself tells what is wrong
                await self._start_call(describe, NOTHING, timeout=_on_grpc_clock(1.0))

    def call_now(self, service: ServiceDescriptor, method: str, request: Any, timeout: float) -> Any:
        """Like `call`, but blocking, for a caller that cannot await. It uses a temporary connection."""
        self._check()
        descriptor = service.methods_by_name[method]
        with self._open_blocking() as channel:
            call = channel.unary_unary(
                f"/{service.full_name}/{method}",
                request_serializer=GetMessageClass(descriptor.input_type).SerializeToString,
                response_deserializer=GetMessageClass(descriptor.output_type).FromString,
            )
            token = self._token
            metadata = self._metadata if token is None else call_metadata(self._client_id, token.current())
            try:
                return call(
                    request, timeout=_on_grpc_clock(timeout), metadata=(*metadata, *self._meant_for())
                )
            except grpc.RpcError as error:
                failed: Any = error  # it has the methods of those of grpc.aio
                raise self.error_of(failed, method, timeout) from None

    def stream(self, service: ServiceDescriptor, method: str) -> Any:
        """Open a bidirectional stream (grpc.aio.StreamStreamCall). `error_of` converts its errors."""
        self._check()
        return self._start_stream(self._callable(service, method, "stream_stream"))

    def raw_stream(self, service: ServiceDescriptor, method: str, *, may_move: bool) -> Any:
        """Open a stream of serialized messages, which the broker may offer a direct connection."""
        self._check()
        multicallable = self._callable(service, method, "stream_stream", is_raw=True)
        may_move = may_move and not self.is_tunnelled
        if not (may_move and self._is_direct and system.can_use_own_sockets(asyncio.get_running_loop())):
            return self._start_stream(multicallable, more=((SIGNS_KEY, "1"),))
        wished = wish(split_address(self.address)[1], is_encrypted=self._tls is not None)
        return self._start_stream(multicallable, more=((SIGNS_KEY, "1"), (WISH_KEY, wished)))

    async def connect_directly(self, offer: Offer) -> FrameSocket:
        """Return the direct connection that the broker has offered for a stream (rule N5). Raises OSError."""
        host, _ = split_address(self.address)
        tls = self._tls
        self.direct_address = join_address(host, offer.port)
        connection = await connect(host, offer.port)
        socket = await framed(connection, TICKET_BYTES, None if tls is None else tls.context, host)
        try:
            socket.send(offer.ticket)
            if await socket.receive() != offer.receipt:
                raise ConnectionRefusedError("another program answers there")
        except BaseException:  # also after a cancellation, nothing may stay open
            socket.close()
            raise
        socket.buffer.frame_bytes_max = MESSAGE_BYTES_MAX
        return socket

    def watch(self, service: ServiceDescriptor, method: str, request: Any) -> Any:
        """Open a stream of responses to one request (grpc.aio.UnaryStreamCall). It names no cluster, so the
        caller has to check which one answers.
        """
        self._check()
        return self._start_stream(self._callable(service, method, "unary_stream"), request, is_pinned=False)

    def raw_watch(self, service: ServiceDescriptor, method: str, request: bytes) -> Any:
        """As `watch`, with serialized messages, which the broker may send in pieces."""
        self._check()
        multicallable = self._callable(service, method, "unary_stream", is_raw=True)
        return self._start_stream(multicallable, request, more=((SIGNS_KEY, "1"),), is_pinned=False)

    def _meant_for(self) -> tuple[tuple[str, str], ...]:
        """Return the metadata that name the cluster, the member and the role for which a call is meant."""
        named = []
        if self.cluster_id:
            named.append((CLUSTER_ID_KEY, self.cluster_id.hex()))
        if self.broker_id:
            named.append((BROKER_ID_KEY, str(self.broker_id)))
        role_since = self.role_since()
        if role_since is not None:
            named.append((MIRROR_HEADER, str(role_since)))
        return tuple(named)

    def _start_stream(self, multicallable: Any, *request: Any, **options: Any) -> Any:
        return self._keeping_channel(self._start_call(multicallable, *request, **options))

    def _start_call(
        self,
        multicallable: Any,
        *request: Any,
        timeout: float | None = None,
        more: tuple[tuple[str, str], ...] = (),
        is_pinned: bool = True,
    ) -> Any:
        """Begin a call with this client's credential. A stream keeps its token for as long as it is open.

        `more`: further metadata. `is_pinned`: whether only the link's cluster and member may serve the call.
        """
        if is_pinned:
            more += self._meant_for()
        if (token := self._token) is None:
            return multicallable(*request, timeout=timeout, metadata=(*self._metadata, *more))
        shown = token.current()
        call = multicallable(
            *request, timeout=timeout, metadata=(*call_metadata(self._client_id, shown), *more)
        )
        call.add_done_callback(lambda _call: token.ended(shown))
        return call

    def error_of(self, error: grpc.aio.AioRpcError, what: str, timeout: float = 0.0) -> MillpondError:
        """Convert the error of a failed call or stream to a typed one.

        This also notes what the failure says about the link, and calls `on_unreached` if another way may
        help.
        """
        self.may_be_untrusted = False
        if any(key == OTHER_CLUSTER_KEY for key, _ in error.trailing_metadata() or ()):
            self.on_unreached(self)
            return ClusterUnavailable(tried={self.address: Unreached.OTHER_CLUSTER})
        if any(key == OTHER_BROKER_KEY for key, _ in error.trailing_metadata() or ()):
            self.is_misled = True
            self.on_unreached(self)
            return ClusterUnavailable(tried={self.address: Unreached.OTHER_BROKER})
        if (told := error_in(error.trailing_metadata())) is not None:
            if isinstance(told, Unauthenticated) and self._token is not None:
                return self._token.refused(told)
            return told
        code = error.code()
        details = error.details() or ""
        if code is grpc.StatusCode.INTERNAL and details == _WRITE_FAILED:
            code = grpc.StatusCode.UNAVAILABLE
            details = BROKEN
        self._is_lost = code is grpc.StatusCode.UNAVAILABLE
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            return OperationTimeout(what=f"{what} at {self.address}", timeout=timeout)
        if (of_proxy := self.proxy.error_of(details, what, time.monotonic())) is not None:
            return of_proxy
        if code is grpc.StatusCode.UNAVAILABLE:
            reason = _shorten_reason(details)
            if _NEVER_CONNECTED in details.lower() or "errors resolving" in details.lower():
                self.on_unreached(self)
            # Any failure to connect without a known reason may be a handshake that ran out of time. gRPC's
            # text for that differs with the step in which it happens.
            self._is_late |= _NEVER_CONNECTED in details.lower() and not isinstance(reason, Unreached)
            is_explained = isinstance(reason, Unreached) or reason == _TIMED_OUT
            # A name may have several IP addresses, as localhost has, and gRPC reports only one failure.
            if reason is Unreached.REFUSED and " ipv" in details and self.address not in unquote(details):
                is_explained = False
            self.may_be_untrusted = _NEVER_CONNECTED in details.lower() and not is_explained
            return ClusterUnavailable(tried={self.address: reason})
        if code is grpc.StatusCode.UNIMPLEMENTED:
            return UnsupportedFormat(
                what=f"{self.address} does not support {what}: upgrade it, if it is a millpond broker"
            )
        if code is grpc.StatusCode.CANCELLED:
            try:
                self._check()
            except MillpondError as closed:
                return closed
            return ClusterUnavailable(tried={self.address: "the call was cancelled"})
        return InternalError(reason=f"{what} at {self.address}: {code.name} {details}")

    async def diagnose(self) -> str | None:
        """Return the cause of the latest failure if gRPC has hidden it, else None. This may take seconds."""
        return await why_unreached(self.address, self._tls) if self.may_be_untrusted else None

    def _callable(self, service: ServiceDescriptor, method: str, kind: str, *, is_raw: bool = False) -> Any:
        if self._is_lost:
            self._reload_certificates()
        channel = self._tunnel if self.is_tunnelled else self._channel
        if isinstance(channel, CoreChannels):
            channel = channel.current(is_late=self._is_late)
            self._is_late = False
        key = channel, service.full_name, method, is_raw
        if (found := self._callables.get(key)) is None:
            descriptor = service.methods_by_name[method]
            found = getattr(channel, kind)(
                f"/{service.full_name}/{method}",
                request_serializer=bytes
                if is_raw
                else GetMessageClass(descriptor.input_type).SerializeToString,
                response_deserializer=bytes if is_raw else GetMessageClass(descriptor.output_type).FromString,
            )
            self._callables[key] = found
        return found

    async def close(self) -> None:
        """Close the channel and cancel its calls."""
        await self._channel.close()
        if self._tunnel is not None:
            await self._tunnel.close()


def _open_core(address: str, credentials: grpc.ChannelCredentials | None, changed: dict[str, int]) -> Any:
    options = tuple((dict(_OPTIONS) | changed).items())
    if credentials is None:
        return grpc.aio.insecure_channel(address, options=options)
    return grpc.aio.secure_channel(address, credentials, options=options)


def _on_grpc_clock(timeout: float) -> float:
    """Correct a time-out for gRPC's core, which adds it to a `time.time()` that a test library may
    have set.
    """
    return timeout + process.wall_clock_ahead_s() if process.is_grpc_usable else timeout


def _without_core() -> Any:
    """Return the module of the channels that need no gRPC core. It is imported only when it is needed."""
    from millpond._transport.connection.http2 import channels  # noqa: PLC0415 - see above

    return channels


def _before_fork() -> None:
    if process.has_used_grpc:
        _without_core()  # the children will need the module, so import it once here


system.at_fork(before=_before_fork)


def may_have_arrived(error: MillpondError) -> bool:
    """Whether the request of an attempt that failed with this error may have taken effect."""
    if isinstance(error, ClusterUnavailable):
        return not is_turned_away(error)
    return error.outcome is Outcome.UNKNOWN


async def read_within(call: Any, seconds: float | None) -> Any:
    """Read the next message of a stream. Raises TimeoutError."""
    async with asyncio.timeout(seconds):
        return await call.read()


_WRITE_FAILED: Final = "Internal error from Core"
"""gRPC's error text for a write that failed because the stream had just ended. It hides why it ended."""
_NEVER_CONNECTED: Final = "failed to connect"
_TIMED_OUT: Final = TimedOut("connection timed out")
_SHORT_REASONS: Final = (
    ("http1.x server", Unreached.HTTP_PORT),
    ("failed parsing http/2", "something that does not speak gRPC answers there"),
    ("connection refused", Unreached.REFUSED),
    ("connection reset", "connection reset"),
    ("timed out", _TIMED_OUT),
    ("tcp handshaker shutdown", _TIMED_OUT),
    ("errors resolving", "its name cannot be resolved"),
)


def _shorten_reason(details: str) -> str:
    """Shorten grpc's description of a failed connection."""
    text = details.lower()
    if "connection refused" in text and _NEVER_CONNECTED not in text:
        # A firewall rejected an established connection, so earlier messages may have arrived.
        return "connection broken"
    for words, told in _SHORT_REASONS:
        if words in text:
            return told
    return details or "unavailable"

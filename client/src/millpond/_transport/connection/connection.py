"""The state of one client: channels to brokers, a view of the cluster, and background tasks.

`client.py` opens the `Connection`, and all producers, consumers and workers of that client share it. They are
its *children*, which it closes before itself.

- A connection belongs to the process and the event loop that opened it; `check_place` refuses others.
- `view` is replaced and never changed, and only the metadata watch (`watch.py`) replaces it.
- A call that began in one cluster is never repeated in another (rule N2).
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator, Sized
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, NoReturn, Protocol, TypeVar

from google.protobuf.descriptor import ServiceDescriptor

from millpond._core.addresses import addresses_of
from millpond._core.backoff import Deadline
from millpond._core.cluster_view import BrokerView, ClusterView, NotReady, TopicView, Unreached
from millpond._core.counters import Telemetry
from millpond._platform.background import Tasks
from millpond._runtime import at_exit, process
from millpond._runtime.own_loop import OwnLoop
from millpond._streams.race import race
from millpond._transport.connection.aliases import Aliases
from millpond._transport.connection.authorization import Authorization, TokenFile, with_certificate_hint
from millpond._transport.connection.channel import NOTHING, Link, may_have_arrived
from millpond._transport.connection.convert import update_of
from millpond._transport.connection.detours import Detours
from millpond._transport.connection.silence import silence_limit
from millpond._transport.connection.tls import ClientTls
from millpond._transport.connection.tunnel import TunnelledCall, call_through_now
from millpond._transport.connection.watch import METADATA, RETRY, Watch
from millpond.v1 import metadata_pb2
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import (
    BrokerNotReady,
    ClientClosed,
    ClusterUnavailable,
    DeliveryFailed,
    ForkedClient,
    InvalidRequest,
    MillpondError,
    NotController,
    OperationTimeout,
    Outcome,
    Unauthenticated,
    UnknownTopic,
    UnsupportedFormat,
    caused,
)
from millpond.wire.feature_levels import PREVIOUS_LEVEL

T = TypeVar("T")

TOO_LATE_SECONDS: Final = 0.05
"""With less time than this left, no further attempt is made, since it would only hide why the previous one
failed.
"""
ATTEMPT_SECONDS: Final = 10.0
"""How long one broker may take for a call before the next is tried, if the call has time left."""
SILENT_SECONDS: Final = 2.0
"""How long a call may stay unanswered before the client checks whether the broker answers at all."""
SIGN_OF_LIFE_SECONDS: Final = 1.5
"""How long a broker may take to answer that check, which needs no work and no other broker. If there is no
answer, the broker hangs, and the next is tried. Otherwise it is only slow, and repeating the call elsewhere
would add load.
"""
STRETCH: Final = 4
"""The factor by which the time limits of `call_any` grow after a round in which every broker within reach has
timed out.
"""
STRETCH_MAX: Final = 16
"""The greatest such growth in all. Beyond it, the limits grow only as far as the rounds have really taken."""
DESCRIBE_SECONDS: Final = 5.0
"""How long one broker may take to describe its metadata before the next is tried."""
OTHER_LOOP: Final = (
    "a client can only be used in the event loop in which it was opened; open one in each loop (with "
    "pytest-asyncio, give fixtures and tests the same loop_scope)"
)
_running_loop: Final = asyncio._get_running_loop  # noqa: SLF001 - documented, and raises nothing
"""Returns the running loop, or None. Without one, the program may still start the client's loop again."""

_log: Final = logging.getLogger("millpond")


@contextmanager
def _unknown_outcome_if_unanswered(unanswered: Sized) -> Iterator[None]:
    """Give an error that leaves the block an unknown outcome if `unanswered` is not empty by then."""
    try:
        yield
    except MillpondError as error:
        if unanswered:
            error.outcome = Outcome.UNKNOWN
        raise


class Child(Protocol):
    """A producer or consumer, which a connection closes before itself."""

    async def close(self, timeout: float | None = None) -> None:
        """Release all resources, within `timeout` seconds if given. Closing again does nothing."""


class ExitWork(Protocol):
    """What a child has to do before the program ends: deliver buffered records, or leave a group."""

    async def deliver(self, timeout: float) -> None:
        """Do the exit work. A producer stays open if that succeeds, and raises DeliveryFailed otherwise."""

    @property
    def undelivered(self) -> int:
        """The number of records that are not acknowledged, or failed without being awaited."""


class Connection:
    """The state of one client, made by `open`. After `close`, all other methods raise ClientClosed."""

    def __init__(
        self,
        addresses: tuple[str, ...],
        client_id: str,
        timeout: float,
        tls: ClientTls | None = None,
        authorization: Authorization = None,
        *,
        is_direct: bool = True,
    ) -> None:
        self.bootstrap = ",".join(addresses)
        """The addresses that the caller gave."""
        self._is_direct = is_direct
        self.client_id = client_id
        self._tls = tls
        self._authorization = authorization
        self.timeout = timeout
        """The default timeout of calls in seconds."""
        self.role_since: int | None = None
        """The `since` of the cluster's role that calls act for, if the client is a mirror (rule M1). A stream
        keeps the value with which it was opened.
        """
        self.view = ClusterView()
        self._loop_began_ms: float | None = None
        """The cluster's time at which the loop's clock was 0. None until a broker has said its time."""
        self.telemetry = Telemetry()
        self.links: dict[str, Link] = {}
        """The links by address; or by "ID@ADDRESS", for one of several members that share an address."""
        self._tasks = Tasks("client")
        self.children: dict[int, Child] = {}
        self._holding: dict[int, ExitWork] = {}
        """The work that children have to do before the program ends, by the `id()` of the child."""
        self._closed = False
        self._closing: asyncio.Event | None = None
        """Set when `close` has finished; None until it is called."""
        self._fork = process.forks
        """`process.forks` when the connection was opened. In a forked child, that count is higher."""
        self.loop = self._loop = asyncio.get_running_loop()
        self._is_shared = isinstance(self._loop, OwnLoop)
        """Whether the loop runs in a thread of its own, for synchronous clients."""
        self._guard: AsyncGenerator[None, None] | None = self._close_when_loop_ends()
        """A suspended generator that closes the connection if its event loop ends first."""
        self._changed: asyncio.Future[None] = self._loop.create_future()
        """Completed at the next change of the view, and on close."""
        self._aliases = Aliases(addresses, self._tasks, lambda: self.view, self.link, self._new_link)
        self.watch = Watch(
            addresses,
            self._tasks,
            self.link,
            self._new_link,
            aliases=self._aliases,
            view=lambda: self.view,
            on_update=self._apply_update,
            on_misdirected=self._wake_view_waiters,
        )
        self._shared: set[str] = set()
        """The addresses that lead to several members, as a load balancer's does. Each member has its own link
        to such an address, beside the link for calls that any member may serve.
        """
        self._entry_address = addresses[0]
        """The latest watched address that was reached without a tunnel; see `_entry`."""
        self.detours = Detours(
            self._tasks,
            lambda: self.view,
            self._entry,
            self._new_link,
            self.watch.known_addresses,
            aliases=self._aliases,
        )

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "millpond clients cannot be pickled or copied; connect in each process that needs a client"
        )

    @classmethod
    async def open(
        cls,
        bootstrap: str,
        client_id: str,
        timeout: float,
        tls: ClientTls | None = None,
        authorization: Authorization = None,
        *,
        is_direct: bool = True,
    ) -> Connection:
        """Connect to the first address that answers.

        Raises InvalidConfig for an invalid address, and for addresses of different clusters. Raises
        ClusterUnavailable, with the error of each address, if no broker answers within `timeout` seconds, or
        as soon as it is clear that none of the addresses is a broker's. Raises Unauthenticated if a broker
        does not know this client, and UnsupportedFormat if the brokers are too old.
        """
        process.check()
        connection = cls(addresses_of(bootstrap), client_id, timeout, tls, authorization, is_direct=is_direct)
        try:
            connection.deadline(timeout)
            assert connection._guard is not None, "a new connection has its guard"
            await anext(connection._guard)
            at_exit.opened(connection)
            connection._tasks.keep(connection.watch.run, "watch")
            with suppress(OperationTimeout):  # `_why_not_open` below gives a better error
                await connection.until(
                    lambda view: view.version >= 0 or connection.watch.is_misdirected,
                    connection.deadline(timeout),
                    "waiting for metadata",
                )
            if connection.view.version < 0:
                raise connection._why_not_open()
            if connection.view.feature_level < PREVIOUS_LEVEL:
                raise UnsupportedFormat(
                    what="a broker is too old for this client; stop and upgrade all older brokers"
                )
            if isinstance(authorization, TokenFile):
                authorization.was_accepted = True
            await connection._aliases.choose_at_start()
        except BaseException:  # also after a cancellation, nothing may stay open
            await connection.close()
            raise
        return connection

    def _why_not_open(self) -> MillpondError:
        if isinstance(refusal := self.watch.search.refusal, Unauthenticated):
            has_certificate = self._tls is not None and self._tls.files.certificate is not None
            return with_certificate_hint(refusal, self._authorization, has_certificate=has_certificate)
        return refusal or ClusterUnavailable(tried=self.watch.tried())

    # --- the process, the loop, the end --------------------------------------------------------------

    def check(self) -> None:
        """Raise ClientClosed if the connection is closed, and the errors of `check_place`."""
        self.check_place()
        self.check_open()

    def check_open(self) -> None:
        """Raise ClientClosed or ForkedClient. Unlike `check`, this needs no system call."""
        if self._fork != process.forks:
            raise ForkedClient(what="client")
        if self._closed:
            raise ClientClosed(what="client")

    def is_led_by(self, topic: TopicView, partition: int, broker: int) -> bool:
        """Whether the connection is open, and its view has this broker as the partition's leader.

        May be called in any thread.
        """
        current = self.view.topics.get(topic.name)
        if self._closed or current is None or current.topic_id != topic.topic_id:
            return False
        return current.partitions[partition].leader == broker

    def check_place(self) -> None:
        """Raise ForkedClient in a forked child process, and InvalidRequest in another event loop."""
        if self._fork != process.forks:
            raise ForkedClient(what="client")
        if not self._is_shared and _running_loop() not in (self._loop, None):
            raise InvalidRequest(reason=OTHER_LOOP)

    @property
    def is_forgotten(self) -> bool:
        """Whether the connection is open, but has no children. Checked when the client is
        garbage-collected.
        """
        return self in process.connections and not self.children

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def start(self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Run `work` as a background task, which is cancelled when the connection closes."""
        try:
            self.check()
        except MillpondError:
            work.close()
            raise
        return self._tasks.start(work, name)

    def adopt(self, child: Child, holding: ExitWork | None = None) -> None:
        """Register a child, which is closed before the connection. `holding`: its work at the
        program's end.
        """
        self.check()
        self.children[id(child)] = child
        if holding is not None:
            self._holding[id(child)] = holding

    def release(self, child: Child) -> None:
        """Remove a child that has finished closing. Until then, `close` has to wait for it."""
        self.children.pop(id(child), None)
        self._holding.pop(id(child), None)

    async def close(self, timeout: float | None = None) -> None:
        """Close the children, newest first and within `timeout` seconds in all, then tasks and channels.

        A child's error is raised at the end. If another task is closing it already, this waits for that, but
        no longer than `timeout`.
        """
        if self._fork != process.forks:
            return
        if self._closing is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._closing.wait()
            return
        if self._loop.is_closed():
            self._closed = True
            return
        self.check()
        deadline = self.deadline(timeout)
        self._closing = asyncio.Event()
        try:
            await self._close(deadline)
        finally:
            self._closing.set()
            process.connections.discard(self)
            if self._guard is not None:
                await self._guard.aclose()

    async def _close_when_loop_ends(self) -> AsyncGenerator[None, None]:
        """Close the connection at the end of its event loop if the program did not.

        `asyncio.run` closes open async generators after it has cancelled the remaining tasks, and waits for
        them.
        """
        try:
            yield
        finally:
            self._guard = None
            if self._closing is None and self._loop.is_running():
                try:
                    await self.close()
                except DeliveryFailed as failed:
                    at_exit.lose(failed)
                at_exit.warn_unclosed()  # last: where warnings are errors, it raises

    async def deliver(self, timeout: float) -> None:
        """At the end of the program, deliver the records of all producers and then leave all groups.

        Producers stay open, since other exit handlers may use them. Raises DeliveryFailed.
        """
        deadline = self.deadline(timeout)
        # Those with undelivered records come first.
        for holding in sorted(self._holding.values(), key=lambda each: not each.undelivered):
            await holding.deliver(self.left_s(deadline))

    @property
    def undelivered(self) -> int:
        """The number of records that are not acknowledged, or failed without being awaited."""
        return sum(holding.undelivered for holding in self._holding.values())

    async def _close(self, deadline: Deadline) -> None:
        errors: list[Exception] = []
        try:
            await self._close_children(errors, deadline)
        finally:
            self._closed = True
            self._wake_view_waiters()
            try:
                # After a cancellation some children are still open. Now that the client is closed, this is
                # quick.
                await self._close_children(errors, deadline)
                await self._tasks.stop()
            finally:
                links = list(self.links.values())
                self.links.clear()
                await asyncio.gather(*(link.close() for link in links))
        if errors:
            raise errors[0]

    async def _close_children(self, errors: list[Exception], deadline: Deadline) -> None:
        while self.children:
            _, child = self.children.popitem()
            try:
                await child.close(max(0.0, self.left_s(deadline)))
            except Exception as error:  # raised by the caller once all children are closed
                errors.append(error)

    # --- time ------------------------------------------------------------------------------------------

    def deadline(self, timeout: Duration | None) -> Deadline:
        """The deadline of a call that begins now. `timeout` defaults to the client's own."""
        now = self._loop.time()
        process.check_clock(now)
        seconds = self.timeout if timeout is None else in_seconds(timeout)
        return Deadline.after(now, seconds, self.view.cluster_id)

    def cluster_now_ms(self) -> int | None:
        """Return the cluster's time, if a broker has said it. It may lag, and may be called in any thread."""
        began_ms = self._loop_began_ms
        return None if began_ms is None else round(began_ms + 1000 * self._loop.time())

    def _check_call(self, deadline: Deadline) -> None:
        self.check()
        self.check_cluster(deadline)

    def check_cluster(self, deadline: Deadline) -> None:
        """Raise ClusterUnavailable for a call that began in another cluster (rule N2)."""
        if deadline.cluster_id not in (self.view.cluster_id, b""):
            raise ClusterUnavailable(
                tried={f"cluster {deadline.cluster_id.hex()}": "another has replaced it"}
            )

    def left_s(self, deadline: Deadline) -> float:
        """The seconds left until a deadline."""
        return deadline.left_s(self._loop.time())

    @contextmanager
    def _as_operation_timeout(self, what: str, deadline: Deadline) -> Iterator[None]:
        """Turn asyncio's TimeoutError into OperationTimeout. Without a watch, its cause says what
        was tried.
        """
        try:
            yield
        except TimeoutError as error:
            if isinstance(error, MillpondError):
                raise
            late = OperationTimeout(what=what, timeout=deadline.timeout)
            is_lost = self.watch.address is None and self.watch.search.tried
            raise caused(late, ClusterUnavailable(tried=self.watch.tried()) if is_lost else None)  # noqa: B904 - it has a cause already

    async def pause(self, failures: int, deadline: Deadline, what: str) -> None:
        """Wait before the next attempt, after this many failures. Raises OperationTimeout at the deadline."""
        delay = RETRY.delay_s(failures, random.random())  # noqa: S311 - jitter needs no secure randomness
        if delay >= self.left_s(deadline):
            raise OperationTimeout(what=what, timeout=deadline.timeout)
        await asyncio.sleep(delay)
        self._check_call(deadline)

    # --- the view --------------------------------------------------------------------------------------

    async def until(self, holds: Callable[[ClusterView], bool], deadline: Deadline, what: str) -> ClusterView:
        """Wait for the first view that satisfies `holds`. Raises OperationTimeout, which names `what`."""
        self._check_call(deadline)
        with self._as_operation_timeout(what, deadline):
            async with asyncio.timeout_at(deadline.at):
                while not holds(self.view):
                    await asyncio.shield(self._changed)
                    self._check_call(deadline)
        return self.view

    async def newer_than(self, version: int, deadline: Deadline) -> ClusterView:
        """Wait for a view that is newer than `version`."""
        return await self.until(lambda view: view.version > version, deadline, "waiting for metadata")

    def changed(self) -> asyncio.Future[None]:
        """Return a future that completes at the next change of the view, or when the connection closes."""
        return asyncio.shield(self._changed)

    async def topic(self, name: str, deadline: Deadline) -> TopicView:
        """Return the topic of that name, asking the cluster if it is not known yet.

        Raises UnknownTopic if neither the broker that answers nor the controller, if reachable, knows it.
        """
        self._check_call(deadline)
        if (known := self.view.topics.get(name)) is not None:
            return known
        request = metadata_pb2.DescribeRequest(topics=[name])
        answer = await self.call_any(METADATA, "Describe", request, deadline, attempt_s=DESCRIBE_SECONDS)
        if not answer.topics and answer.controller_id:
            answer = await self._describe_at(answer.controller_id, request, deadline) or answer
        if not answer.topics:
            raise UnknownTopic(topic=name)
        view = await self.until(
            lambda view: name in view.topics or view.version >= answer.version,
            deadline,
            f"waiting for metadata of topic {name!r}",
        )
        if name not in view.topics:
            raise UnknownTopic(topic=name)
        return view.topics[name]

    async def _describe_at(self, broker: int, request: Any, deadline: Deadline) -> Any:
        """Ask the controller too, because the metadata of other brokers may be a moment behind.

        Returns None if the controller does not answer, or if its answer would be no newer.
        """
        try:
            link = self.link(broker)
            if link is self.links.get(self.watch.address or ""):
                return None
            seconds = min(DESCRIBE_SECONDS, self.left_s(deadline))
            return await link.call(METADATA, "Describe", request, seconds)
        except MillpondError:
            self.check()
            return None

    # --- calls -----------------------------------------------------------------------------------------

    def link(self, broker: int | str) -> Link:
        """The channel to a broker, by id or address. Raises ClusterUnavailable for an unknown id."""
        self.check()
        if isinstance(broker, int):
            if (view := self.view.brokers.get(broker)) is None:
                raise ClusterUnavailable(tried={f"broker {broker}": "not a member of the cluster"})
            return self.link_to(broker, view.address)
        return self._link_at(broker, broker)

    def link_to(self, broker: int, address: str) -> Link:
        """The channel for calls that only this member may serve. `address` is its advertised address."""
        self.check_open()
        address = self._aliases.address_of(broker, address)
        if (link := self.links.get(address)) is not None and link.broker_id not in (0, broker):
            self._set_apart(link)
        link = self._link_at(self._key_of(broker, address), address)
        link.broker_id = broker
        return link

    def _key_of(self, broker: int, address: str) -> str:
        return f"{broker}@{address}" if address in self._shared else address

    def _set_apart(self, link: Link) -> None:
        """Note that a link's address leads to several members, and keep the link for its own member only."""
        if self.links.get(link.address) is link:
            self._shared.add(link.address)
            self.links[f"{link.broker_id}@{link.address}"] = self.links.pop(link.address)

    def _link_at(self, key: str, address: str) -> Link:
        if (link := self.links.get(key)) is None:
            link = self.links[key] = self._new_link(address)
            link.cluster_id = self.view.cluster_id
            link.role_since = lambda: self.role_since
            link.on_unreached = self._on_unreached
        return link

    def _on_unreached(self, link: Link) -> None:
        if not self._closed and _running_loop() is self._loop:
            if link.is_misled:
                self._aliases.note_misled(link)
                self._set_apart(link)
            self.detours.unreached(link)

    def _entry(self) -> Link | None:
        """Return the link to the broker that is asked for tunnels, or None while there is no watch."""
        if (address := self._choose_entry()) is None:
            return None
        self._entry_address = address
        return self.link(address)

    def _choose_entry(self) -> str | None:
        """Return the address of the watched broker, unless the watch itself runs in a tunnel. Then it is that
        of the last broker that was watched directly.
        """
        address = self.watch.address
        return self._entry_address if address is not None and self._is_tunnelled(address) else address

    def _is_tunnelled(self, key: str) -> bool:
        return (link := self.links.get(key)) is not None and link.is_tunnelled

    def _new_link(self, address: str, *, is_blocking: bool = False) -> Link:
        return Link(
            address,
            self.client_id,
            self.check,
            self._tls,
            self._authorization,
            is_direct=self._is_direct,
            is_blocking=is_blocking,
        )

    def call_now(self, broker: BrokerView, call: TunnelledCall, *, is_other_way: bool) -> Any:
        """Make a blocking call to a member, directly or through a tunnel, as its link does or the other way.

        Any thread may call this. It uses links of its own, because `links` belong to the event loop.
        """
        self.check()
        address = self._aliases.address_of(broker.id, broker.address)
        link = self._blocking_link(address)
        link.broker_id = broker.id
        is_tunnelled = self._is_tunnelled(self._key_of(broker.id, address))
        if is_tunnelled != is_other_way and (entry := self._choose_entry()) is not None:
            return call_through_now(self._blocking_link(entry), link, call)
        return link.call_now(*call)

    def _blocking_link(self, address: str) -> Link:
        link = self._new_link(address, is_blocking=True)
        link.cluster_id, link.role_since = self.view.cluster_id, lambda: self.role_since
        return link

    async def call_any(
        self,
        service: ServiceDescriptor,
        method: str,
        request: Any,
        deadline: Deadline,
        *,
        attempt_s: float = ATTEMPT_SECONDS,
        unanswered: list[str] | None = None,
        accept: Callable[[Any], bool] | None = None,
        enough: Callable[[], bool] | None = None,
    ) -> Any:
        """Call brokers in turn, the watched one first, until one answers or the deadline has passed.

        This is only for calls that can be repeated. If an answer was lost, the call is repeated, and the
        address is added to `unanswered`. The next broker is tried if one does not answer within `attempt_s`,
        or if `accept` rejects its answer because its metadata is behind. `enough` is asked after each round
        over all brokers whether to stop. Raises ClusterUnavailable, with the error of each address, if there
        was no answer. After a lost answer, the `outcome` of any error is UNKNOWN.
        """
        tried: dict[str, str] = {}
        unanswered = [] if unanswered is None else unanswered
        rounds = 0
        stretch = 1
        began = self._loop.time()
        # For each address, the type of its error or of its rejected answer in the current round.
        kinds: dict[str, type] = {}
        # Reading metadata changes nothing, so a lost answer leaves no doubt there.
        with _unknown_outcome_if_unanswered(unanswered if service is not METADATA else ()):
            while True:
                is_other_back = partial(self._is_other_back, kinds, was_lost=self.watch.address is None)
                kinds = {}
                round_began = self._loop.time()
                for address in self.watch.known_addresses():
                    self._check_call(deadline)
                    if (
                        self.watch.address is None
                        and self.watch.search.tried.get(address) is Unreached.OTHER_CLUSTER
                    ):
                        tried[address] = Unreached.OTHER_CLUSTER  # it gets no calls of this cluster
                        continue
                    link, seconds = self.link(address), min(self.left_s(deadline), attempt_s * stretch)
                    try:
                        answer = await self._attempt(
                            link,
                            service,
                            method,
                            request,
                            seconds,
                            stretch=stretch,
                            is_other_back=is_other_back,
                        )
                    except MillpondError as error:
                        kinds[address] = type(error)
                        # ClientClosed means here that the client was closed while the request was in flight.
                        if may_have_arrived(error) or isinstance(error, ClientClosed):
                            unanswered.append(address)
                        tried[address] = self._reason_to_try_next(error, address, method, deadline, tried)
                    else:
                        if accept is None or accept(answer):
                            return answer
                        kinds[address] = type(answer)
                        tried[address] = "its metadata is behind"
                if enough is not None and enough():
                    raise ClusterUnavailable(tried=tried)
                rounds += 1
                # If nobody has answered in time, the link may be slow, or the answer large.
                is_slow = set(kinds.values()) - {ClusterUnavailable} == {OperationTimeout}
                round_s = self._loop.time() - round_began
                stretch_max = max(STRETCH_MAX, int(round_s / SILENT_SECONDS))
                stretch = min(STRETCH * stretch, stretch_max) if is_slow else 1
                self.watch.warn_unreachable(tried, began)
                try:
                    await self.pause(rounds, deadline, method)
                except OperationTimeout:
                    raise ClusterUnavailable(tried=tried) from None

    def _reason_to_try_next(
        self, error: MillpondError, address: str, method: str, deadline: Deadline, tried: dict[str, str]
    ) -> str:
        """Return why `call_any` goes on to the next broker after this error, or raise what ends the call."""
        match error:
            case ClusterUnavailable():
                return error.tried.get(address, str(error))
            case BrokerNotReady():
                return NotReady(error)
            case OperationTimeout() if self.left_s(deadline) <= TOO_LATE_SECONDS:
                if tried:
                    raise ClusterUnavailable(tried=tried) from None
                # Report the caller's timeout instead of that of the last attempt.
                raise OperationTimeout(what=f"{method} at {address}", timeout=deadline.timeout) from None
            case OperationTimeout() | NotController():
                return str(error)
        raise error

    async def _attempt(
        self,
        link: Link,
        service: ServiceDescriptor,
        method: str,
        request: Any,
        seconds: float,
        *,
        stretch: int,
        is_other_back: Callable[[Link], Awaitable[bool]],
    ) -> Any:
        """Make one call to one broker. Raises its errors, and OperationTimeout if the broker hangs.

        `limit` has no time of its own. A task beside the call ends it if the broker answers no probe. So does
        another, if the limits are stretched and `is_other_back` says that a better broker is back.
        """
        limit = asyncio.timeout(None)

        async def give_way() -> None:
            while not limit.expired():
                await asyncio.sleep(SILENT_SECONDS)
                if await is_other_back(link):
                    self._end(limit)

        try:
            async with limit:
                probing = [self.start(self._probe(link, limit, seconds, stretch), "probe")]
                if stretch > 1:
                    probing.append(self.start(give_way(), "probe"))
                try:
                    return await link.call(service, method, request, seconds)
                finally:
                    for task in probing:
                        task.cancel()
        except TimeoutError as error:
            if isinstance(error, MillpondError):
                raise
            raise OperationTimeout(what=f"{method} at {link.address}", timeout=SILENT_SECONDS) from None

    def _end(self, limit: asyncio.Timeout) -> None:
        """Make a time limit expire now."""
        if not limit.expired():
            limit.reschedule(self._loop.time())

    async def _is_other_back(self, before: dict[str, type], link: Link, *, was_lost: bool) -> bool:
        """Whether another broker has come back, so that a stretched wait on `link` should end.

        `before`: how each address failed in the previous round. `was_lost`: whether the client had no
        metadata watch after that round.
        """

        async def answer_at(address: str) -> Any:
            with suppress(MillpondError):
                return await self.link(address).call(METADATA, "Describe", NOTHING, SIGN_OF_LIFE_SECONDS)
            return None

        if was_lost and self.watch.address not in (None, link.address):
            return True
        down = [address for address, kind in before.items() if kind is ClusterUnavailable]
        # If the broker at `link` was down too, its attempt goes on. Otherwise two brokers that have both come
        # back would end each other's attempts.
        return link.address not in down and await race(down, answer_at) is not None

    async def _probe(self, link: Link, limit: asyncio.Timeout, seconds: float, stretch: int) -> None:
        """Check at intervals that the broker answers at all, and end the call's time limit if it does not."""
        while True:
            await asyncio.sleep(SILENT_SECONDS * stretch)
            try:
                async with silence_limit(link, SIGN_OF_LIFE_SECONDS * stretch):
                    await link.call(METADATA, "Describe", NOTHING, seconds)
            except (TimeoutError, ClusterUnavailable):
                self._end(limit)
                return
            except MillpondError:
                self.check()  # any other error is an answer

    # --- callbacks of the watch ------------------------------------------------------------------------

    def _apply_update(self, update: metadata_pb2.MetadataUpdate, address: str, *, whole: bool) -> None:
        """Replace the view with what the watch has got from `address`, and wake those who wait for
        a change.
        """
        before = self.view.cluster_id
        self.view = self.view.updated(update_of(update, whole=whole))
        if update.changed.now_ms:
            self._loop_began_ms = update.changed.now_ms - 1000 * self._loop.time()
        if self.view.cluster_id != before:
            for link in self.links.values():
                link.cluster_id = self.view.cluster_id
            if before:
                _log.warning(
                    "cluster %s answers at no known address; going on with another cluster, %s, at %s",
                    before.hex(),
                    self.view.cluster_id.hex(),
                    address,
                )
        self._wake_view_waiters()

    def _wake_view_waiters(self) -> None:
        changed = self._changed
        self._changed = self._loop.create_future()
        if not changed.done():
            changed.set_result(None)

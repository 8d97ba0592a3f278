"""A network between the brokers of a local cluster that a test can cut, in each direction by itself.

Each broker has one wire: a host of its own, which the cluster knows the broker by, so that all that others
say to it passes here, also on direct connections. Who opened a connection is asked of the system (which
process holds its socket). What is cut is an ordered pair of brokers: bytes from one to the other, on
whichever connection of the two, in whichever direction that was opened. Connections are not refused or
broken by a cut: nothing arrives, neither bytes nor ends, as when cables are pulled.
"""

from __future__ import annotations

import asyncio
import enum
import re
import subprocess
import threading
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import permutations
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from millpond._local.process import COMMAND, BrokerProcess
from millpond.testing import LocalCluster
from tests.support.cloud_broker import drop_packets

CHUNK_BYTES: Final = 1 << 16
STOP_SECONDS_MAX: Final = 10.0
TICK_SECONDS: Final = 1e-6
"""Keeps two timers in order."""

Pair = tuple[int, int]
"""From one broker to another, by their ids."""


class Bytes(enum.Enum):
    """What becomes of bytes that a cut has kept from arriving."""

    LATE = "late"
    """They arrive once the cut is over: what one side had said for as long is heard by the other then."""
    LOST = "lost"
    """They are gone, and the connection that they were of breaks once the cut is over."""


def between(some: Iterable[int], others: Iterable[int]) -> frozenset[Pair]:
    """All ways from some brokers to others, and back."""
    one_way = list(ways(some, others))
    return frozenset((*one_way, *((there, here) for here, there in one_way)))


def ways(some: Iterable[int], others: Iterable[int]) -> frozenset[Pair]:
    """All ways from some brokers to others."""
    there = list(others)
    return frozenset((one, other) for one in some for other in there)


class Network:
    """Links between brokers that a test can cut in each direction.

    Use it in `with`. Its wires are carried by a thread of its own, so that a test may block.
    """

    def __init__(self, brokers: int, who: _Processes) -> None:
        self.addresses: dict[int, str] = {}
        """Of each broker's wire."""
        self.direct_ports: dict[int, int] = {}
        """The same for direct connections, on the same host. The broker has to listen on this port, too."""
        self.targets: dict[int, str] = {}
        """Where each broker listens. Set before anybody connects."""
        self.carried: dict[Pair, int] = dict.fromkeys(permutations(range(1, brokers + 1), 2), 0)
        """Bytes that arrived."""
        self.kept: dict[Pair, int] = dict.fromkeys(self.carried, 0)
        """Bytes that did not arrive when they should have."""
        self.delay_seconds = 0.0
        """Of all bytes, each way."""
        self._listeners: dict[asyncio.Server, int] = {}
        self._ends: dict[asyncio.StreamWriter, Pair] = {}
        """Both sockets of each connection, with the brokers that it joins."""
        self._who = who
        self._brokers = brokers
        self._cut: dict[Pair, Bytes] = {}
        self._changed = asyncio.Event()
        self._stopping = asyncio.Event()
        self._is_up = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="network")

    def __enter__(self) -> Self:
        self._thread.start()
        assert self._is_up.wait(STOP_SECONDS_MAX)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._loop is not None
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(STOP_SECONDS_MAX)
        assert not self._thread.is_alive()
        if self._failure is not None and error is None:
            raise self._failure

    # --- what a test does -------------------------------------------------------------------------------

    def cut(self, pairs: Iterable[Pair], then: Bytes = Bytes.LATE) -> None:
        """Nothing arrives any more on these ways, until `heal`."""
        self._set(self._cut | dict.fromkeys(pairs, then))

    def heal(self) -> None:
        """Everything arrives again."""
        self._set({})

    @contextmanager
    def without(self, pairs: Iterable[Pair], then: Bytes = Bytes.LATE) -> Iterator[None]:
        """Cut for as long as the block lasts."""
        self.cut(pairs, then)
        try:
            yield
        finally:
            self.heal()

    def unplug(self, broker: int) -> None:
        """Drop the packets of a broker, until `plug_in`. Unlike in a cut, TCP gets no answer either."""
        self._set_plug(broker, drops=True)

    def plug_in(self, broker: int) -> None:
        """The broker can be reached again."""
        self._set_plug(broker, drops=False)

    def _set_plug(self, broker: int, *, drops: bool) -> None:
        async def change() -> None:
            sockets = [server.sockets[0] for server, own in self._listeners.items() if own == broker]
            sockets += [
                end.get_extra_info("socket")
                for end, pair in self._ends.items()
                if broker in pair and not end.is_closing()
            ]
            for each in sockets:
                drop_packets(each, drops=drops)

        assert self._loop is not None
        asyncio.run_coroutine_threadsafe(change(), self._loop).result(STOP_SECONDS_MAX)

    def _set(self, cut: dict[Pair, Bytes]) -> None:
        async def change() -> None:
            self._cut = cut
            self._changed.set()
            self._changed = asyncio.Event()

        assert self._loop is not None
        asyncio.run_coroutine_threadsafe(change(), self._loop).result(STOP_SECONDS_MAX)

    # --- its thread -------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            asyncio.run(self._serve())
        except BaseException as error:  # of a thread: raised where the network is left
            self._failure = error
            self._is_up.set()

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as tasks:
            servers = []
            for broker in range(1, self._brokers + 1):

                def accept(
                    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, broker: int = broker
                ) -> None:
                    tasks.create_task(self._until_stopped(self._connected(broker, reader, writer)))

                host = f"127.0.0.{100 + broker}"
                ports = []
                for _ in range(2):
                    servers.append(await asyncio.start_server(accept, host, 0, limit=CHUNK_BYTES))
                    self._listeners[servers[-1]] = broker
                    ports.append(servers[-1].sockets[0].getsockname()[1])
                self.addresses[broker], self.direct_ports[broker] = f"{host}:{ports[0]}", ports[1]
            self._is_up.set()
            await self._stopping.wait()
            for server in servers:
                server.close()

    async def _until_stopped(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        stopped = asyncio.ensure_future(self._stopping.wait())
        await asyncio.wait((task, stopped), return_when=asyncio.FIRST_COMPLETED)
        for each in (task, stopped):
            each.cancel()
        for result in await asyncio.gather(task, stopped, return_exceptions=True):
            if isinstance(result, BaseException) and not isinstance(result, asyncio.CancelledError):
                raise result

    async def _connected(
        self, broker: int, near: asyncio.StreamReader, to_near: asyncio.StreamWriter
    ) -> None:
        to_far: asyncio.StreamWriter | None = None
        try:
            from_port, port = to_near.get_extra_info("peername")[1], to_near.get_extra_info("sockname")[1]
            opener = await asyncio.to_thread(self._who.holds, from_port, port)
            if opener is None:
                return  # it has hung up already
            host, _, at = self.targets[broker].rpartition(":")
            if port == self.direct_ports[broker]:
                at = port
            await asyncio.sleep(2 * self.delay_seconds)  # the handshake of TCP
            far, to_far = await asyncio.open_connection(host, int(at), limit=CHUNK_BYTES)
            self._ends[to_near] = self._ends[to_far] = opener, broker
            there = asyncio.ensure_future(self._carry(near, to_far, (opener, broker)))
            back = asyncio.ensure_future(self._carry(far, to_near, (broker, opener)))
            try:
                await asyncio.wait((there, back), return_when=asyncio.FIRST_COMPLETED)
            finally:
                there.cancel()
                back.cancel()
                await asyncio.gather(there, back, return_exceptions=True)
        except OSError:
            return  # nobody listens there: as refused
        finally:
            for writer in (to_near, to_far):
                if writer is not None:
                    self._ends.pop(writer, None)
                    writer.transport.abort()

    async def _carry(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, way: Pair) -> None:
        """Until its end has arrived, or the connection is broken."""
        has_lost = False
        loop, due_at = asyncio.get_running_loop(), 0.0
        while True:
            try:
                data = await source.read(CHUNK_BYTES)
            except OSError:
                data = b""  # broken there: an end like any other
            while (fate := self._cut.get(way)) is not None:
                if fate is Bytes.LOST and data:
                    self.kept[way] += len(data)
                    has_lost = True
                    break
                # An end that is cut off, or bytes that wait: until the cut is over.
                self.kept[way] += len(data)
                await self._changed.wait()
            else:
                if has_lost or not data:
                    if due_at:  # the end does not overtake the last bytes
                        await asyncio.sleep(max(due_at - loop.time(), 0.0) + TICK_SECONDS)
                    return
                self.carried[way] += len(data)
                if self.delay_seconds or due_at:  # in order, also if the delay has become shorter
                    due_at = max(due_at + TICK_SECONDS, loop.time() + self.delay_seconds)
                    loop.call_at(due_at, _write_if_open, sink, data)
                    continue
                sink.write(data)
                with suppress(OSError):
                    await sink.drain()


def _write_if_open(sink: asyncio.StreamWriter, data: bytes) -> None:
    if not sink.is_closing():
        sink.write(data)


_HOLDER = r"""
ends=$1; shift
inode=$(cat /proc/net/tcp* | awk -v ends="$ends" '$2 " " $3 ~ ends && $10 != 0 {print $10; exit}')
[ -z "$inode" ] || find "$@" -lname "socket:?$inode?" -print -quit
"""


class _Processes:
    """Finds the broker that holds a socket. Every new connection waits for this, and brokers may give one up
    after only 0.5 s. So other programs search: a thread would wait for a busy test at each descriptor.
    """

    def __init__(self) -> None:
        self.brokers: dict[int, BrokerProcess] = {}

    def holds(self, from_port: int, to_port: int) -> int | None:
        """The broker whose outgoing connection joins these ports; None if none does (any more)."""
        places = {f"/proc/{process.pid}/fd": broker for broker, process in self.brokers.items()}
        command = ["sh", "-c", _HOLDER, "holder", f":{from_port:04X} .*:{to_port:04X}$", *places]
        found = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout
        return places.get(found.rpartition("/")[0])


class NetworkedCluster(LocalCluster):
    """Brokers that reach each other through a network of ours; clients reach them as they are."""

    command: tuple[str, ...] = COMMAND

    def __init__(self, brokers: int, directory: Path | None, **options: Any) -> None:
        super().__init__(brokers, data_dir=directory, **options)
        self._processes = _Processes()
        self.network = Network(brokers, self._processes)

    def _new_broker_process(self, number: int) -> BrokerProcess:
        assert self._directory is not None
        home = self._directory / f"broker-{number + 1}"
        process = BrokerProcess(number, home / "broker.toml", home / "log", self.command)
        self._processes.brokers[number + 1] = process
        return process

    def _configure(self, directory: Path) -> None:
        """The cluster knows each broker by the address of its wire."""
        super()._configure(directory)
        for number, address in self.network.addresses.items():
            path = directory / f"broker-{number}" / "broker.toml"
            text = path.read_text(encoding="utf-8")
            found = re.search(r'^"peer_listen" = "(.*)"$', text, re.MULTILINE)
            assert found is not None
            self.network.targets[number] = found[1]
            direct = f'{found[0]}\n"direct_port" = {self.network.direct_ports[number]}'
            path.write_text(text.replace(found[0], direct))
            for other in self.network.addresses:
                home = directory / f"broker-{other}" / "broker.toml"
                changed = home.read_text(encoding="utf-8")
                home.write_text(changed.replace(f'"{number}@{found[1]}"', f'"{number}@{address}"'))

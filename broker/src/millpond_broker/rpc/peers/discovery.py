"""Finds a broker among the addresses of a DNS name that several brokers share (`shared_names.py`).

A *survey* looks the name up, and asks all its addresses at once which broker is there. A survey runs only
when a broker is unknown or was not reached, so a healthy cluster asks nothing. The answers are only hints:
the handshake still proves who a peer is, and the metadata say whether it votes.

`dial.py` and `voter_connection.py` find their routes and open their channels here.
"""

from __future__ import annotations

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import grpc

from millpond.wire.addresses import split_address
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason, unreached
from millpond_broker.rpc.peers.log import PeerLog
from millpond_broker.rpc.peers.shared_names import ADDRESSES_MAX, PREFIX, host_of, look_up
from millpond_broker.v1 import peer_pb2 as pb

WHO: Final = "millpond-broker-id"
"""A call with this header gets the id of the broker in a trailer of the same name, and nothing else."""
ANSWER_SECONDS_MAX: Final = 1.5
"""How long an address may take to answer, as for any attempt to connect."""
PAUSE_SECONDS_PER_ADDRESS: Final = 0.1
"""The pause after a survey, for each address. So while a broker is down, each other broker opens at most ten
connections a second."""
PAUSE_SECONDS_MIN: Final = 0.3
_METHOD: Final = f"/{pb.DESCRIPTOR.services_by_name['PeerService'].full_name}/Metadata"
_OPTIONS: Final = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
)


class Route(NamedTuple):
    """The host:port to connect to, and the shared name under which it was found, if any."""

    address: str
    name: str = ""

    @property
    def certified_host(self) -> str:
        """The host that the peer's certificate must have."""
        return host_of(self.name) if self.name else split_address(self.address)[0]


@dataclass(slots=True)
class _Name:
    """What is known about one shared name."""

    brokers: dict[str, int | None] = field(default_factory=dict)
    """By address: the id of the broker that answered there last, or None. If several addresses have one id,
    the first is tried. Besides the name's current addresses, there are up to ADDRESSES_MAX former ones."""
    failure: str = ""
    """Why the last survey may have missed a broker."""
    is_survey_due: bool = False
    thread: threading.Thread | None = None

    def address_of(self, broker_id: int) -> str | None:
        return next((address for address, there in self.brokers.items() if there == broker_id), None)


class Discovery:
    """Opens channels to other brokers, by their own addresses or by shared names. Thread-safe."""

    def __init__(
        self, encryption: Encryption, resolver: str, name_server: tuple[str, int] | None, log: PeerLog
    ) -> None:
        self._encryption = encryption
        self._resolver = resolver
        self._name_server = name_server
        self._log = log
        self._changed = threading.Condition()
        """Guards the following fields."""
        self._names: dict[str, _Name] = {}
        """The shared names, each with a thread for its surveys. They come from the settings of the cluster's
        brokers, so there is usually one."""
        self._closed = False

    def find(self, broker_id: int, address: str, seconds: float) -> Route:
        """Return the route to a broker. Blocks up to `seconds` if it is not known yet. Raises LinkRefused."""
        if not address.startswith(PREFIX):
            return Route(address)
        with self._changed:
            known = self._names.setdefault(address, _Name())

            def is_settled() -> bool:
                if self._closed or known.address_of(broker_id):
                    return True
                self._ask_for_survey(address)
                return False

            self._changed.wait_for(is_settled, seconds)
            if found := known.address_of(broker_id):
                return Route(found, address)
            if not known.brokers:
                why = known.failure or "DNS has not answered yet"
                raise LinkRefused(Reason.UNREACHABLE, f"no address of {address} is known: {why}")
            detail = f"broker {broker_id} is at none of the {len(known.brokers)} addresses of {address}"
            raise LinkRefused(Reason.UNREACHABLE, f"{detail}; {known.failure}" if known.failure else detail)

    def open_channel(self, route: Route, options: tuple[tuple[str, Any], ...]) -> grpc.Channel:
        """Return a channel for the route. It may block, as `Encryption.open_channel` does."""
        if route.name:
            options = (*options, ("grpc.ssl_target_name_override", route.certified_host))
        return self._encryption.open_channel(self._resolver + route.address, options)

    def doubt(self, route: Route) -> None:
        """Note that an attempt on this route has failed: survey its name again, and prefer any other address
        that claims the same id.
        """
        if route.name:
            with self._changed:
                brokers = self._names[route.name].brokers
                if route.address in brokers:
                    brokers[route.address] = brokers.pop(route.address)  # moves it to the end
                self._ask_for_survey(route.name)

    def close(self, seconds: float) -> None:
        """End all waits, and the surveys."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            threads = [known.thread for known in self._names.values() if known.thread is not None]
        for thread in threads:
            thread.join(seconds / len(threads))

    def _ask_for_survey(self, name: str) -> None:
        known = self._names[name]
        if known.is_survey_due or self._closed:
            return
        known.is_survey_due = True
        self._changed.notify_all()
        if known.thread is None:
            known.thread = threading.Thread(
                target=self._run, args=(name, known), name="millpond-discovery", daemon=True
            )
            known.thread.start()

    # --- on the thread of a name -------------------------------------------------------------------------

    def _run(self, name: str, known: _Name) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._closed or known.is_survey_due)
                if self._closed:
                    return
                known.is_survey_due = False
            try:
                self._survey(name, known)
            except Exception as error:  # the top level of a thread: a bug must end only this survey
                self._log.tell(logging.ERROR, "peer_link_failed", 0, trace=error)
            with self._changed:
                self._changed.notify_all()  # those who still wait ask for another survey
                pause = max(PAUSE_SECONDS_MIN, PAUSE_SECONDS_PER_ADDRESS * len(known.brokers))
                self._changed.wait_for(lambda: self._closed, pause)

    def _survey(self, name: str, known: _Name) -> None:
        """Look a name up, and ask each of its addresses which broker is there."""
        addresses = []
        failure = ""
        try:
            addresses = look_up(name, self._name_server)
        except OSError as error:
            failure = f"the name was not resolved: {error}"
            self._log.tell(logging.WARNING, "name_not_resolved", 0, address=name, detail=str(error))
        with self._changed:
            if self._closed:
                return
            # A name may lose a broker that runs: when DNS fails, or lists only the brokers that are ready.
            # So the last address of each broker stays, until that broker answers at another.
            kept = {address: there for address, there in known.brokers.items() if there is not None}
            for address in [each for each in kept if each not in addresses][:-ADDRESSES_MAX]:
                del kept[address]
            known.brokers = kept | {address: None for address in addresses if address not in kept}
            routes = [Route(address, name) for address in known.brokers]
        with ThreadPoolExecutor(len(routes) or 1, thread_name_prefix="millpond-discovery") as threads:
            answers = dict(zip(routes, threads.map(partial(self._ask, known), routes), strict=True))
        with self._changed:
            for route, answer in answers.items():
                if isinstance(answer, str):
                    failure = failure or f"{route.address}: {answer}"
                    # A silent address keeps its broker, unless that broker has answered at another.
                    if known.brokers[route.address] in answers.values():
                        known.brokers[route.address] = None
            known.failure = failure

    def _ask(self, known: _Name, route: Route) -> int | str:
        """Return the id of the broker at a route, or why there is none. The id is noted at once, so that
        nobody waits for the survey's silent addresses.
        """
        with self.open_channel(route, _OPTIONS) as channel:
            method: Any = channel.unary_unary(_METHOD)
            try:
                _, call = method.with_call(b"", timeout=ANSWER_SECONDS_MAX, metadata=((WHO, "?"),))
            except grpc.RpcError as error:  # a broker also answers with an error status
                call = error
        with suppress(KeyError, ValueError), self._changed:
            broker_id = known.brokers[route.address] = int(dict(call.trailing_metadata() or ())[WHO])
            self._changed.notify_all()
            return broker_id
        return unreached(call.details() or "no broker answers there").detail

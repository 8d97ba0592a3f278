"""The gRPC server for clients: its services, its port, and its limits.

Every service gets its handlers wrapped by `rpc/interceptor.py`, except health checks, reflection and signing
in, which are open to everybody. `app.py` and `stopped.py` start the server.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import grpc
from grpc_reflection.v1alpha import reflection

from millpond.v1 import (
    access_pb2,
    activity_pb2,
    admin_pb2,
    backup_pb2,
    erasures_pb2,
    events_pb2,
    fetch_pb2,
    groups_pb2,
    keys_pb2,
    metadata_pb2,
    offsets_pb2,
    produce_pb2,
    queues_pb2,
    rights_pb2,
    schedules_pb2,
    schemas_pb2,
    transactions_pb2,
)
from millpond.wire.credentials import JWT_BYTES_MAX
from millpond_broker.broker import Broker
from millpond_broker.listening import bind
from millpond_broker.rpc.access import AccessService
from millpond_broker.rpc.activity import ActivityService
from millpond_broker.rpc.admin import AdminService
from millpond_broker.rpc.backup import BackupService
from millpond_broker.rpc.calls import MESSAGE_BYTES_MAX, bidi
from millpond_broker.rpc.code_flow import CodeFlow
from millpond_broker.rpc.direct_port import DirectPort
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.erasures import ErasureService
from millpond_broker.rpc.events import EventService
from millpond_broker.rpc.fetch import FetchService
from millpond_broker.rpc.groups import GroupService
from millpond_broker.rpc.health import SERVICE as HEALTH
from millpond_broker.rpc.health import Health
from millpond_broker.rpc.interceptor import require_identity
from millpond_broker.rpc.keys import KeyService
from millpond_broker.rpc.metadata import MetadataService
from millpond_broker.rpc.offsets import OffsetService
from millpond_broker.rpc.produce import ProducerService, ProduceService
from millpond_broker.rpc.queues import QueueService
from millpond_broker.rpc.rights_service import RightsService
from millpond_broker.rpc.schedules import ScheduleService
from millpond_broker.rpc.schemas import SchemaService
from millpond_broker.rpc.sign_in import SERVICE as SIGN_IN
from millpond_broker.rpc.sign_in import SignInService
from millpond_broker.rpc.transactions import TransactionService
from millpond_broker.rpc.tunnel import Locate, Tunnels

WINDOW_BYTES: Final = 256 << 10
"""The receive window of each stream: what a client can send while its stream is not read. gRPC widens it for
a larger message that is being read.
"""
PING_INTERVAL_MS_MIN: Final = 5_000
"""The shortest interval between pings of a client. It is half of what clients use, which allows for
delays."""
SILENCE_MS: Final = 20_000
"""The time after which a silent client is sent a ping."""
PING_ANSWER_MS_MAX: Final = 20_000
"""The time-out for the answer, after which the connection is closed and its streams end. gRPC answers pings
on its own threads, so a client stays connected while its event loop is busy or it has nothing to send."""
HANDSHAKE_MS_MAX: Final = 10_000
"""The timeout for a new connection's handshake. gRPC's default is two minutes, in which silent connections
could use up the file descriptors.
"""
IDLE_MS_MAX: Final = 10 * 60_000
"""A connection without any call is closed after this long. Our own clients always have a call open, and other
clients reconnect automatically.
"""
PENDING_CALLS_MAX: Final = 10_000
"""How many calls may wait to be accepted. Above gRPC's default of 1,000, it would cancel calls at random, and
a fleet that reconnects would keep starting over.
"""
DIRECT_STREAMS_MAX: Final = 4096
"""The maximum number of streams with a direct connection. Further ones stay on gRPC."""
DIRECT_SHARE: Final = 8
"""At most one in this many of the descriptors for clients is kept for direct connections, and as many for
tunnels.
"""
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    # By default, gRPC refuses some calls with more than 8 KiB of metadata.
    ("grpc.max_metadata_size", 2 * JWT_BYTES_MAX),
    # By default, gRPC increases a stream's receive window with the measured bandwidth, without a limit: 20
    # senders filled 2.8 GB of a slower reader's memory. A fixed window prevents that.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
    # Otherwise two brokers could listen on the same port by mistake, and share its clients unnoticed.
    ("grpc.so_reuseport", 0),
    ("grpc.server_handshake_timeout_ms", HANDSHAKE_MS_MAX),
    ("grpc.server.max_pending_requests", PENDING_CALLS_MAX),
    ("grpc.server.max_pending_requests_hard_limit", PENDING_CALLS_MAX),
    ("grpc.max_connection_idle_ms", IDLE_MS_MAX),
    # Clients send a ping every 10 s, even without a call. A client that repeatedly does so more often than
    # allowed here is disconnected.
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", PING_INTERVAL_MS_MIN),
    ("grpc.http2.max_ping_strikes", 5),
    # A host that has lost power or network does not close its connections, whose streams would stay open for
    # hours.
    ("grpc.keepalive_time_ms", SILENCE_MS),
    ("grpc.keepalive_timeout_ms", PING_ANSWER_MS_MAX),
    # Without this, gRPC 1.85 ignores the keepalive time-out.
    ("grpc.http2.ping_timeout_ms", PING_ANSWER_MS_MAX),
)


@dataclass(frozen=True, kw_only=True)
class RpcOptions:
    """The addresses, encryption and connection limit of the gRPC server for clients."""

    listen: str
    """host:port; port 0 picks a free port."""
    encryption: Encryption = field(default_factory=Encryption)
    connections_max: int | None = None
    """How many clients may be connected. The remaining file descriptors are reserved for logs."""
    direct_listen: str | None = None
    """host:port for direct connections; None if all streams stay on gRPC."""
    locate: Locate | None = None
    """Finds the hosts of other brokers, for tunnels."""


def services(
    broker: Broker, direct: DirectPort | None, tunnels: Tunnels
) -> dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]]:
    """Return the handlers by the full name of their service and by method."""
    tunnel = {"Tunnel": bidi(tunnels.serve)}
    known: Mapping[str, tuple[Any, dict[str, grpc.RpcMethodHandler[Any, Any]]]] = {
        "ProduceService": (produce_pb2, ProduceService(broker, direct).handlers()),
        "ProducerService": (produce_pb2, ProducerService(broker).handlers()),
        "FetchService": (fetch_pb2, FetchService(broker, direct).handlers()),
        "MetadataService": (metadata_pb2, MetadataService(broker).handlers() | tunnel),
        "OffsetService": (offsets_pb2, OffsetService(broker).handlers()),
        "AdminService": (admin_pb2, AdminService(broker).handlers()),
        "AccessService": (access_pb2, AccessService(broker).handlers()),
        "ErasureService": (erasures_pb2, ErasureService(broker).handlers()),
        "EventService": (events_pb2, EventService(broker).handlers()),
        "ActivityService": (activity_pb2, ActivityService(broker).handlers()),
        "BackupService": (backup_pb2, BackupService(broker).handlers()),
        "GroupService": (groups_pb2, GroupService(broker).handlers()),
        "KeyService": (keys_pb2, KeyService(broker, direct).handlers()),
        "QueueService": (queues_pb2, QueueService(broker, direct).handlers()),
        "RightsService": (rights_pb2, RightsService(broker).handlers()),
        "ScheduleService": (schedules_pb2, ScheduleService(broker).handlers()),
        "SchemaService": (schemas_pb2, SchemaService(broker).handlers()),
        "TransactionService": (transactions_pb2, TransactionService(broker).handlers()),
    }
    by_full_name = {}
    for name, (module, handlers) in known.items():
        service = module.DESCRIPTOR.services_by_name[name]
        assert {method.name for method in service.methods} == set(handlers), f"{name} is complete"
        by_full_name[service.full_name] = {
            method: require_identity(f"{name}/{method}", handler, broker)
            for method, handler in handlers.items()
        }
    return by_full_name


class RpcServer:
    """Serves clients, including the standard health checks and reflection."""

    def __init__(self, broker: Broker, options: RpcOptions) -> None:
        self._options = options
        limit = options.connections_max
        direct_max = DIRECT_STREAMS_MAX
        limit_options: tuple[tuple[str, int], ...] = ()
        if limit is not None:
            direct_max = min(DIRECT_STREAMS_MAX, limit // DIRECT_SHARE)
            # Direct connections and tunnels each have `direct_max` of the descriptors, and gRPC the rest.
            limit_options = (("grpc.max_allowed_incoming_connections", limit - 2 * direct_max),)
        self._direct = DirectPort(options.encryption, direct_max, broker.metrics)
        self._server = grpc.aio.server(options=(*_OPTIONS, *limit_options))
        self._tunnels = Tunnels(broker, direct_max, options.locate)
        served = services(broker, self._direct, self._tunnels)
        self._health = Health(served)
        self._names = (*served, SIGN_IN, HEALTH, reflection.SERVICE_NAME)
        open_to_all = {
            HEALTH: self._health.handlers(),
            SIGN_IN: SignInService(broker.identity, broker.tunnel_ends).handlers()
            | CodeFlow(broker).handlers(),
        }
        for name, handlers in (*served.items(), *open_to_all.items()):
            self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, handlers),))

    async def start(self) -> int:
        """Start to listen, and return the port. All services report that they are not serving yet. Raises
        InvalidConfig.
        """
        reflection.enable_server_reflection(self._names, self._server)
        port = bind(self._options.listen, "broker.listen", self._options.encryption.add_port(self._server))
        self._tunnels.start(self._options.listen, port)
        await self._server.start()
        if self._options.direct_listen is not None and not self._options.encryption.is_optional:
            self._direct.listen(self._options.direct_listen, port)
        return port

    def set_serving(self, *, serving: bool) -> None:
        """Set the health status of the server and all its services."""
        self._health.set_serving(serving=serving)

    async def stop(self, seconds: float) -> None:
        """Refuse new calls, wait up to `seconds` for running ones, and cancel the rest."""
        self._health.set_serving(serving=False)
        self._tunnels.stop()
        await self._direct.close()
        await self._server.stop(seconds)
        await self._tunnels.close()
        self._options.encryption.close()

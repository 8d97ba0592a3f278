"""Runs the gateways for HTTP, the schema registry, MQTT and Kafka in this process, until it is stopped."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import sys
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from ipaddress import ip_address
from typing import Any, Final, NamedTuple

import millpond
from millpond.errors import InvalidConfig
from millpond.gateways import listening_socket
from millpond_gateway.http.app import make_app
from millpond_gateway.http.gateway import Gateway, Gateways
from millpond_gateway.http.origin_checks import Callers
from millpond_gateway.http.readers import OPEN_MAX
from millpond_gateway.http.routes.schemas import make_schema_app
from millpond_gateway.http.server import Server
from millpond_gateway.mqtt.session_pools import Options
from millpond_gateway.shared.budget import Budget
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import ANONYMOUS
from millpond_gateway.shared.listener import BACKLOG
from millpond_gateway.shared.pool import PROVEN_MAX

RACK: Final = "MILLPOND_RACK"
"""The environment variable with the rack that a Kafka gateway advertises."""
GARBAGE_OBJECTS: Final = 50_000
"""How many new objects trigger a garbage collection. So many dead ones take about 15 MB until then."""


@dataclass(frozen=True, kw_only=True)
class Kafka:
    """The address and settings of the Kafka port; see `kafka.gateway.Options`."""

    address: str
    advertised: str | None = None
    certificate_file: str | None = None
    key_file: str | None = None
    creates_topics: bool = True
    credentials_max: int = PROVEN_MAX
    is_on_demand: bool = False


@dataclass(frozen=True, kw_only=True)
class Mqtt:
    """The address and settings of the MQTT port; see `mqtt.session_pools.Options`."""

    address: str
    certificate_file: str | None = None
    key_file: str | None = None
    keep_alive_s_max: int = 60
    refused_filters: Collection[str] = ()
    creates_queues: bool = True
    credentials_max: int = PROVEN_MAX
    allows_anonymous: bool | None = None
    drops_rejected: bool = False
    is_on_demand: bool = False


def import_protocols(*, has_mqtt: bool, has_kafka: bool) -> None:
    """Import the modules that `run` would otherwise import only when it opens these ports."""
    if has_mqtt:
        import_module("millpond_gateway.mqtt.app")
    if has_kafka:
        import_module("millpond_gateway.kafka.app")


async def run(
    bootstrap: str | None,
    http: str | None,
    ready: Callable[[Mapping[str, str]], None],
    *,
    delivery_s: float,
    names: Collection[str] = (),
    checks_host: bool = False,
    origins: Collection[str] = (),
    certificate: str | None = None,
    key: str | None = None,
    schemas: str | None = None,
    mqtt: Mqtt | None = None,
    kafka: Kafka | None = None,
    credentials_max: int = PROVEN_MAX,
    reads_max: int = OPEN_MAX,
    stops_with_stdin: bool = False,
) -> None:
    """Serve each protocol whose argument is not None, until SIGTERM or Ctrl-C.

    http: host:port of the HTTP gateway.
    ready: is called once the ports are open, with the address of each protocol and its real port.
    delivery_s: messages that the cluster does not take within this many seconds are refused.
    names: the host names by which clients reach this gateway, beside localhost.
    checks_host: HTTP rejects other host names even if it does not listen on loopback.
    origins: other sites whose pages may call over HTTP, or `*`.
    certificate, key: files, to serve HTTPS.
    schemas: host:port where the schema registry is served by itself, at the paths of Confluent's registry.
    credentials_max, reads_max: how many credentials HTTP serves at once, and how many reads of each.
    stops_with_stdin: the end of standard input also stops the gateways.

    Raises InvalidConfig for an address, a file or a setting that cannot be used.
    """
    millpond.connect(bootstrap)  # only checks the settings
    async with AsyncExitStack() as stack:
        services: list[_Service] = []
        budget = Budget()

        def metrics() -> str:
            return "".join(service.metrics() for service in services)

        make_api: Callable[..., Any] = partial(make_app, bootstrap=bootstrap, metrics=metrics)
        for protocol, address, make in (("http", http, make_api), ("schemas", schemas, make_schema_app)):
            if address is None:
                continue
            listener = stack.enter_context(_listen(address, f"--{protocol}"))
            is_local = ip_address(listener.getsockname()[0]).is_loopback
            callers = Callers(checks_host=is_local or checks_host, names=names, origins=origins)
            gateways = await stack.enter_async_context(
                Gateways(lambda its: Gateway(Cluster(bootstrap, delivery_s, its), reads_max), credentials_max)
            )
            gateways.of(ANONYMOUS)  # starts to connect before the first request arrives
            server = Server(callers.with_cors(make(gateways, callers, budget)), certificate, key)
            stops = gateways.drain, server.stop
            services.append(
                _Service(protocol, _address_of(listener, address), server.run_on(listener), stops)
            )
        if mqtt is not None:
            services.append(
                await _open_mqtt_service(stack, bootstrap, delivery_s, mqtt, names, budget=budget)
            )
        if kafka is not None:
            services.append(await _open_kafka_service(stack, bootstrap, delivery_s, kafka, budget))
        _install_stop_handlers(services, stops_with_stdin=stops_with_stdin)
        # The objects that exist by now live as long as the process. Scanning them in every garbage collection
        # would delay requests.
        gc.collect()
        gc.freeze()
        gc.set_threshold(GARBAGE_OBJECTS)
        ready({service.protocol: service.address for service in services})
        async with asyncio.TaskGroup() as tasks:
            for service in services:
                tasks.create_task(service.serving, name=f"gateway-{service.protocol}")


class _Service(NamedTuple):
    """One protocol's port: its address, the coroutine that serves it, and the callbacks that stop it."""

    protocol: str
    address: str
    serving: Coroutine[Any, Any, None]
    stops: Sequence[Callable[[], None]]
    metrics: Callable[[], str] = str
    """Returns what the protocol adds to `/metrics`."""


async def _open_mqtt_service(
    stack: AsyncExitStack,
    bootstrap: str | None,
    delivery_s: float,
    mqtt: Mqtt,
    names: Collection[str],
    *,
    budget: Budget,
) -> _Service:
    from millpond_gateway.mqtt.app import MqttGateway  # noqa: PLC0415 - needs an extra of its own

    listener = _listen(mqtt.address, "--mqtt")
    options = Options(
        keep_alive_s_max=mqtt.keep_alive_s_max,
        refused_filters=mqtt.refused_filters,
        creates_queues=mqtt.creates_queues,
        credentials_max=mqtt.credentials_max,
        allows_anonymous=mqtt.allows_anonymous,
        drops_rejected=mqtt.drops_rejected,
        is_on_demand=mqtt.is_on_demand,
    )
    gateway = MqttGateway(
        bootstrap,
        delivery_s,
        options,
        budget,
        certificate=mqtt.certificate_file,
        key=mqtt.key_file,
        origins=names,
    )
    await stack.enter_async_context(gateway)
    address = _address_of(listener, mqtt.address)
    return _Service("mqtt", address, gateway.run_on(listener), (gateway.stop,), gateway.prometheus)


async def _open_kafka_service(
    stack: AsyncExitStack, bootstrap: str | None, delivery_s: float, kafka: Kafka, budget: Budget
) -> _Service:
    from millpond_gateway.kafka.app import KafkaGateway  # noqa: PLC0415 - needs an extra of its own
    from millpond_gateway.kafka.gateway import Options  # noqa: PLC0415 - needs an extra of its own

    listener = _listen(kafka.address, "--kafka")
    is_anywhere = ip_address(listener.getsockname()[0]).is_unspecified
    if kafka.advertised is not None:
        address = _parse_host_and_port(kafka.advertised, "--kafka-advertise")
    elif is_anywhere:
        address = await asyncio.to_thread(_own_host_towards_cluster, bootstrap), listener.getsockname()[1]
    else:
        address = listener.getsockname()[:2]
    options = Options(
        creates_topics=kafka.creates_topics,
        credentials_max=kafka.credentials_max,
        delivery_s=delivery_s,
        rack=os.environ.get(RACK, ""),
        is_on_demand=kafka.is_on_demand,
    )
    gateway = KafkaGateway(
        bootstrap,
        options,
        address,
        budget,
        is_advertised=kafka.advertised is not None or not is_anywhere,
        certificate=kafka.certificate_file,
        key=kafka.key_file,
    )
    await stack.enter_async_context(gateway)
    return _Service("kafka", _address_of(listener, kafka.address), gateway.run_on(listener), (gateway.stop,))


def _own_host_towards_cluster(bootstrap: str | None) -> str:
    """Return this machine's address on the network that leads to the cluster."""
    first = (bootstrap or os.environ.get("MILLPOND_BOOTSTRAP") or "localhost").partition(",")[0]
    host = first.rpartition(":")[0] or first
    try:
        family, kind, _, _, address = socket.getaddrinfo(host.strip("[]"), 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # sends nothing: it only selects a route
            return str(probe.getsockname()[0])
    except OSError:
        return socket.gethostname()


def _install_stop_handlers(services: Sequence[_Service], *, stops_with_stdin: bool) -> None:
    """Stop all services at SIGINT or SIGTERM, and optionally when standard input closes."""
    loop = asyncio.get_running_loop()

    def stop() -> None:
        for service in services:
            for end in service.stops:
                end()

    def on_stdin_readable() -> None:
        if not os.read(sys.stdin.fileno(), 1024):
            loop.remove_reader(sys.stdin.fileno())
            stop()

    if stops_with_stdin:
        loop.add_reader(sys.stdin.fileno(), on_stdin_readable)
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop)


def _address_of(listener: socket.socket, given: str) -> str:
    """Return the bound address as HOST:PORT. A wildcard host is shown as the user has `given` it."""
    host, port = listener.getsockname()[:2]
    if ip_address(host).is_unspecified:
        return f"{given.rpartition(':')[0]}:{port}"
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _parse_host_and_port(address: str, option: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not (host and port.isdecimal() and int(port) < 1 << 16):
        raise InvalidConfig(key=option, reason=f"{address!r} is not HOST:PORT")
    return host, int(port)


def _listen(address: str, option: str = "--http") -> socket.socket:
    """Open a listening socket at HOST:PORT. Raises InvalidConfig, which names the command's `option`."""
    host, port = _parse_host_and_port(address, option)
    try:
        return listening_socket(host, port, BACKLOG)
    except OSError as error:
        reason = f"{address} cannot be used: {error.strerror or error}"
        raise InvalidConfig(key=option, reason=reason) from None

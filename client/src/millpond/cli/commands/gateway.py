"""`millpond gateway` serves HTTP, MQTT and clients of Kafka. Only this module imports the gateway package."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final

import click

from millpond._platform import systemd
from millpond._platform.loading import loading
from millpond.cli import EXTRAS, is_missing
from millpond.cli.app import Command
from millpond.cli.hints import is_default_cluster
from millpond.cli.output import object_text
from millpond.cli.session import CommonOptions, common_with, log_on_stderr
from millpond.cli.texts import LEVELS

HTTP: Final = "127.0.0.1:7075"
DELIVERY_SECONDS: Final = 5.0
"""The default delivery timeout: longer than a fail-over takes, and shorter than callers wait."""


@click.command("gateway", cls=Command)
@click.option(
    "--http",
    metavar="HOST:PORT",
    help=f"HTTP listen address. Port 0 picks a free port.  [default: {HTTP}, if nothing else is served]",
)
@click.option(
    "--schemas",
    metavar="HOST:PORT",
    help="Separate listen address for the schema registry, for clients that cannot append /schemas to"
    " the URL.",
)
@click.option(
    "--allow-host",
    "names",
    metavar="NAME",
    multiple=True,
    help="Additional host name to accept in requests, such as a proxy's. See --check-host.",
)
@click.option(
    "--check-host",
    "checks_host",
    is_flag=True,
    help="Prevent DNS rebinding by rejecting HTTP requests unless the host is localhost or listed in"
    " --allow-host. Always enabled when listening on loopback.",
)
@click.option(
    "--allow-origin",
    "origins",
    metavar="ORIGIN",
    multiple=True,
    help="Additional allowed CORS origin, such as https://shop.example, or * for all.",
)
@click.option(
    "--http-certificate",
    type=click.Path(exists=True, dir_okay=False),
    help="TLS certificate for HTTPS. Reloaded when it changes.",
)
@click.option(
    "--http-key",
    type=click.Path(exists=True, dir_okay=False),
    help="Private key, if not included in the certificate file.",
)
@click.option("--mqtt", metavar="HOST:PORT", help="Listen address for MQTT, including MQTT over WebSockets.")
@click.option(
    "--mqtt-certificate",
    "mqtt_certificate_file",
    type=click.Path(exists=True, dir_okay=False),
    help="TLS certificate for MQTT. Reloaded when it changes.",
)
@click.option(
    "--mqtt-key",
    "mqtt_key_file",
    type=click.Path(exists=True, dir_okay=False),
    help="Private key, if not included in the certificate file.",
)
@click.option(
    "--mqtt-keep-alive",
    "mqtt_keep_alive_s_max",
    metavar="SECONDS",
    type=click.IntRange(1, 65_535),
    default=60,
    show_default=True,
    help="Maximum keep-alive for MQTT 5 clients. Longer intervals are capped at this value.",
)
@click.option(
    "--mqtt-refuse",
    "mqtt_refused_filters",
    metavar="FILTER",
    multiple=True,
    help="Reject subscriptions to this topic filter.",
)
@click.option(
    "--mqtt-create/--no-mqtt-create",
    "mqtt_creates_queues",
    default=True,
    help="Create a work queue when $queue/NAME is first used.  [default: yes]",
)
@click.option(
    "--mqtt-anonymous/--no-mqtt-anonymous",
    "mqtt_allows_anonymous",
    default=None,
    help="Give anonymous MQTT clients the gateway's own permissions, or always reject them.  [default: only"
    " an unsecured cluster serves them]",
)
@click.option(
    "--mqtt-drop-rejected",
    "mqtt_drops_rejected",
    is_flag=True,
    help="Acknowledge and drop unauthorized, oversized or invalid messages of clients before MQTT 5, instead"
    " of closing the connection.",
)
@click.option(
    "--mqtt-on-demand",
    "mqtt_is_on_demand",
    is_flag=True,
    help="Create the topics that MQTT needs when the first client connects, not at startup.",
)
@click.option("--kafka", metavar="HOST:PORT", help="Listen address for Kafka clients.")
@click.option(
    "--kafka-advertise",
    "kafka_advertised",
    metavar="HOST:PORT",
    help="Address advertised to Kafka clients, if different from --kafka.",
)
@click.option(
    "--kafka-certificate",
    "kafka_certificate_file",
    type=click.Path(exists=True, dir_okay=False),
    help="TLS certificate for Kafka connections. Reloaded when it changes.",
)
@click.option(
    "--kafka-key",
    "kafka_key_file",
    type=click.Path(exists=True, dir_okay=False),
    help="Private key, if not included in the certificate file.",
)
@click.option(
    "--kafka-create/--no-kafka-create",
    "kafka_creates_topics",
    default=True,
    help="Create topics automatically when Kafka clients request them.  [default: yes]",
)
@click.option(
    "--kafka-on-demand",
    "kafka_is_on_demand",
    is_flag=True,
    help="Create the gateways' internal topic when the first Kafka client connects, not at startup.",
)
@click.option(
    "--max-credentials",
    "credentials_max",
    metavar="N",
    type=click.IntRange(1, 10_000),
    default=100,
    show_default=True,
    help="Maximum number of credentials in use per port. Each has its own broker connections.",
)
@click.option(
    "--max-reads",
    "reads_max",
    metavar="N",
    type=click.IntRange(1, 100_000),
    default=512,
    show_default=True,
    help="Maximum concurrent HTTP reads and event streams per credential. Each buffers 1 MiB.",
)
@click.option(
    "--log-level",
    type=click.Choice(LEVELS, case_sensitive=False),
    default="warning",
    envvar="MILLPOND_GATEWAY_LOG_LEVEL",
    help="The lowest level to log.  [default: $MILLPOND_GATEWAY_LOG_LEVEL, or warning]",
)
@click.option("--exit-with-parent", is_flag=True, hidden=True, help="Stop when standard input is closed.")
@common_with("How many seconds to retry before rejecting a message with status 503.  [default: 5]")
def command(
    common: CommonOptions,
    *,
    http: str | None,
    schemas: str | None,
    names: tuple[str, ...],
    checks_host: bool,
    origins: tuple[str, ...],
    http_certificate: str | None,
    http_key: str | None,
    mqtt: str | None,
    kafka: str | None,
    exit_with_parent: bool,
    **options: Any,
) -> None:
    """Run a gateway in the foreground, until Ctrl-C or SIGTERM.

    The gateway lets programs in any language produce and consume over HTTP. The API is documented at /docs
    and /openapi.json. Use --mqtt to accept MQTT 3.1.1 and 5.0 clients, and --kafka to accept Kafka clients.
    Several gateways can run side by side.

    A caller that presents a token gets the token's permissions. Other callers are served only if the
    cluster is unsecured. The gateway uses its own credential for its internal topics and for MQTT devices.

    Examples:
      millpond gateway
      millpond gateway --http 0.0.0.0:8080 -b broker-1:7070,broker-2:7070
      millpond gateway --mqtt 0.0.0.0:1883
      millpond gateway --kafka 0.0.0.0:9092

    In another terminal:
      curl -d '{"topic": "orders", "value": "hello"}' localhost:7075/produce
      curl 'localhost:7075/consume?topic=orders&partition=0'
    """
    if http_key and not http_certificate:
        raise click.UsageError("--http-key needs --http-certificate")
    if http is None and mqtt is None and schemas is None and kafka is None:
        http = HTTP
    if http is None and schemas is None and (http_certificate or origins or checks_host):
        raise click.UsageError("--check-host, --http-certificate and --allow-origin need --http or --schemas")
    mqtt_options = _protocol_options("mqtt", mqtt, options)
    kafka_options = _protocol_options("kafka", kafka, options)
    _load_gateways(has_mqtt=mqtt is not None, has_kafka=kafka is not None)
    from millpond_gateway.process import Kafka, Mqtt, run  # noqa: PLC0415 - needs the extra, for this command only

    log_on_stderr(options["log_level"])

    def ready(addresses: Mapping[str, str]) -> None:
        systemd.notify(systemd.READY)
        _print_addresses(addresses, "https" if http_certificate else "http", common.output)

    bootstrap = None if is_default_cluster() else common.bootstrap
    delivery_s = common.timeout or DELIVERY_SECONDS
    asyncio.run(
        run(
            bootstrap,
            http,
            ready,
            delivery_s=delivery_s,
            names=names,
            checks_host=checks_host,
            origins=origins,
            certificate=http_certificate,
            key=http_key,
            schemas=schemas,
            mqtt=None if mqtt is None else Mqtt(address=mqtt, **mqtt_options),
            kafka=None if kafka is None else Kafka(address=kafka, **kafka_options),
            credentials_max=options["credentials_max"],
            reads_max=options["reads_max"],
            stops_with_stdin=exit_with_parent,
        )
    )


def _load_gateways(*, has_mqtt: bool, has_kafka: bool) -> None:
    with loading(without="hypothesis"):  # kio would import it, for the tests of its users
        from millpond_gateway.process import import_protocols  # noqa: PLC0415 - needs the extra

        import_protocols(has_mqtt=has_mqtt, has_kafka=has_kafka)


def _protocol_options(protocol: str, address: str | None, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of one protocol, without the protocol's prefix in their names. Raises UsageError."""
    found = {
        name.removeprefix(f"{protocol}_"): value
        for name, value in options.items()
        if name.startswith(f"{protocol}_")
    }
    if found["key_file"] and not found["certificate_file"]:
        raise click.UsageError(f"--{protocol}-key needs --{protocol}-certificate")
    if address is not None and is_missing(protocol):
        install = EXTRAS[protocol].install
        raise click.UsageError(f"--{protocol} needs the {protocol} extra: pip install '{install}'")
    return {**found, "credentials_max": options["credentials_max"]}


def _print_addresses(addresses: Mapping[str, str], scheme: str, output: str) -> None:
    """Say where the gateway can be reached."""
    if output != "table":
        print(object_text({"event": "ready", **addresses}, output), end="", flush=True)
        return
    if "http" in addresses:
        url = f"{scheme}://{addresses['http']}"
        print(f"ready: {url}, with its documentation at {url}/docs", flush=True)
    if "schemas" in addresses:
        print(f"ready: schema registry at {scheme}://{addresses['schemas']}", flush=True)
    for protocol, name in (("mqtt", "MQTT"), ("kafka", "Kafka")):
        if protocol in addresses:
            print(f"ready: {name} at {addresses[protocol]}", flush=True)

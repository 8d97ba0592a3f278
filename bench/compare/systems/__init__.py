"""One file for each system. Each is imported only where it is used, since its client may not be installed."""

from __future__ import annotations

from importlib import import_module
from typing import Final

from bench.compare.system import Skipped, System

OURS: Final = "millpond"
EARLIER: Final = "earlier"
PEERS: Final = {"Kafka": "kafka", "NATS": "nats", "Redis": "redis", "RabbitMQ": "rabbitmq"}
YARDSTICKS: Final = {EARLIER: "earlier", "bare gRPC": "bare_grpc"}
VARIANTS: Final = {"gRPC only": "grpc_only", "Kafka unsynced": "kafka_unsynced"}
MODULES: Final = {OURS: "ours", **PEERS, **VARIANTS, **YARDSTICKS}


def on_nodes(system: str, nodes: int) -> str:
    """Name a contender."""
    return {1: system, 3: f"{system}, three brokers"}[nodes]


def load(name: str) -> System:
    """Raises Skipped."""
    try:
        return import_module(f"{__name__}.{MODULES[name]}").SYSTEM
    except ModuleNotFoundError as error:
        raise Skipped(f"the client {error.name} is not installed: make compare installs it") from None

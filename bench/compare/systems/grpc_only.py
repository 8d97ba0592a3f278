"""This product without direct connections: clients and brokers use only gRPC."""

from __future__ import annotations

from functools import partial

from bench.compare.system import System
from bench.compare.systems.ours import Millpond, serve

SYSTEM = System(partial(serve, config={"broker.direct_port": -1, "cluster.direct_port": -1}), Millpond)

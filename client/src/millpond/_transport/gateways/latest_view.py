"""Checks a client's view against the brokers, for pages that refresh every second.

A watch takes seconds to notice that its broker is frozen, and does not report whether there is a controller.
"""

from __future__ import annotations

from millpond._core.cluster_view import ClusterView
from millpond._streams.race import race
from millpond._transport.connection.channel import NOTHING
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import update_of
from millpond._transport.connection.watch import METADATA
from millpond.v1.metadata_pb2 import DescribeRequest, MetadataUpdate
from millpond.wire.errors import MillpondError, Unauthenticated


async def latest_view(connection: Connection, seconds: float) -> tuple[ClusterView, bool]:
    """Return the view, and whether a broker that is in contact with the controller has confirmed it.

    The first such broker decides, and each request may take `seconds`. Topics are fetched only if the watch
    is behind. Raises Unauthenticated.
    """
    known = connection.view

    async def confirm(broker: int) -> ClusterView | None:
        link = connection.link_to(broker, known.brokers[broker].address)
        try:
            response = await connection.detours.ask(link, METADATA, "Describe", NOTHING, seconds)
            if response.out_of_touch or response.version < known.version:
                return None
            if response.version <= connection.view.version:
                return connection.view
            response = await connection.detours.ask(link, METADATA, "Describe", DescribeRequest(), seconds)
        except Unauthenticated:
            raise
        except MillpondError:
            return None
        return connection.view.updated(update_of(MetadataUpdate(changed=response), whole=True))

    running_first = sorted(known.brokers, key=lambda broker: known.brokers[broker].state != "running")
    confirmed = await race(running_first, confirm)
    return confirmed or connection.view, confirmed is not None

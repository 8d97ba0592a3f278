"""How calls and streams that failed are named."""

import grpc
import grpc.aio
import pytest

from millpond._core.cluster_view import Unreached
from millpond._transport.connection.channel import Link
from millpond.wire.errors import ClusterUnavailable, InternalError

ADDRESS = "127.0.0.1:7070"
NEVER_MADE = (
    "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:7070: Failed to connect to"
    " remote host: connect: Connection refused (111)"
)


@pytest.mark.parametrize(
    ("details", "was_never_connected"),
    [
        (NEVER_MADE, True),
        ("recvmsg:Connection refused", False),
        ("recvmsg:Connection reset by peer", False),
    ],
)
async def test_a_connection_counts_as_refused_only_if_it_was_never_made(details, was_never_connected):
    """By that a producer knows that a record cannot have arrived."""
    link = Link(ADDRESS, "test", lambda: None)
    metadata = grpc.aio.Metadata()
    failed = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, metadata, metadata, details)
    error = link.error_of(failed, "Produce")
    await link.close()
    assert isinstance(error, ClusterUnavailable)
    assert (error.tried[ADDRESS] is Unreached.REFUSED) == was_never_connected


@pytest.mark.parametrize(("address", "is_examined"), [(ADDRESS, False), ("localhost:7070", True)])
async def test_a_refusal_at_one_ip_address_of_a_name_does_not_explain_the_failure(address, is_examined):
    link = Link(address, "test", lambda: None)
    metadata = grpc.aio.Metadata()
    link.error_of(grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, metadata, metadata, NEVER_MADE), "Fetch")
    await link.close()
    assert link.may_be_untrusted == is_examined


async def test_a_write_that_failed_as_its_stream_ended_is_a_broken_connection():
    """By gRPC it is an internal error, as if the broker had failed, and nobody would try again."""
    link = Link(ADDRESS, "test", lambda: None)
    metadata = grpc.aio.Metadata()
    told, failed = (
        link.error_of(grpc.aio.AioRpcError(grpc.StatusCode.INTERNAL, metadata, metadata, details), "Fetch")
        for details in ("Internal error from Core", "the broker's own words")
    )
    await link.close()
    assert isinstance(told, ClusterUnavailable)
    assert told.tried == {ADDRESS: "connection broken"}
    assert isinstance(failed, InternalError)

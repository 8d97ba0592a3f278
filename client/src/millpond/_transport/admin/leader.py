"""Finds a partition's leader with a blocking call, for `millpond.testing`, which has no event loop."""

from __future__ import annotations

from typing import Final

import grpc

from millpond._transport.connection.convert import call_metadata, error_in, topic_of
from millpond._transport.connection.tls import ClientTls, TlsFiles
from millpond.v1 import metadata_pb2
from millpond.wire.errors import ClusterUnavailable, UnknownPartition, UnknownTopic

_METHOD: Final = "/millpond.v1.MetadataService/Describe"
_CLIENT_ID: Final = "millpond-testing"


def ask_leader(
    address: str,
    topic: str,
    partition: int,
    timeout: float,
    token: str | None = None,
    *,
    ca: str | None = None,
) -> int | None:
    """Return the id of a partition's leader, as known to the broker at `address`, or None if there is none.
    With `ca`, the file of an authority's certificate, the connection is encrypted.

    Raises UnknownTopic, UnknownPartition, the errors that the broker reports, and ClusterUnavailable if it
    does not answer within `timeout` seconds.
    """
    options = (("grpc.enable_http_proxy", 0),)
    with (
        grpc.insecure_channel(address, options)
        if ca is None
        else grpc.secure_channel(address, ClientTls(TlsFiles(ca=ca)).credentials, options)
    ) as channel:
        describe = channel.unary_unary(
            _METHOD,
            request_serializer=metadata_pb2.DescribeRequest.SerializeToString,
            response_deserializer=metadata_pb2.ClusterMetadata.FromString,
        )
        metadata = call_metadata(_CLIENT_ID, None if token is None else f"Bearer {token}")
        try:
            answer = describe(
                metadata_pb2.DescribeRequest(topics=[topic]), timeout=timeout, metadata=metadata
            )
        except grpc.RpcError as failed:
            call: grpc.Call = failed  # type: ignore[assignment] # what a call raises is that call
            told = error_in(call.trailing_metadata())
            raise told or ClusterUnavailable(tried={address: call.details() or call.code().name}) from None
    for found in map(topic_of, answer.topics):
        if found.name == topic:
            if not 0 <= partition < len(found.partitions):
                raise UnknownPartition(topic=topic, partition=partition, partitions=len(found.partitions))
            return found.partitions[partition].leader
    raise UnknownTopic(topic=topic)

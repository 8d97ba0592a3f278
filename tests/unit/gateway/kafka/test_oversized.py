"""A Produce request beyond the limit loses the batches that do not fit, and nothing else."""

from datetime import timedelta
from uuid import UUID

import pytest

from millpond_gateway.kafka.protocol.messages import header_of, types_of
from millpond_gateway.kafka.protocol.oversized import FIELDS_BYTES, OversizedProduce, was_cut
from millpond_gateway.kafka.protocol.reading import Malformed
from tests.integration.kafka.raw import part
from tests.integration.kafka.samples import frame_of


@pytest.mark.parametrize("step", [1, 1000, 1 << 20])
@pytest.mark.parametrize("version", [3, 8, 9, 13])
def test_only_the_batches_that_do_not_fit_are_cut(version, step):
    batches = [b"a" * 100, b"b" * 5000, None, b"c" * 100]
    data = tuple(
        part(0, version, "PartitionProduceData", index=n, records=it) for n, it in enumerate(batches)
    )
    name = {"topic_id": UUID(int=7)} if version >= 13 else {"name": "t"}
    topics = (part(0, version, "TopicProduceData", partition_data=data, **name),) * 2
    fields = {"transactional_id": "x", "acks": -1, "timeout": timedelta(seconds=1), "topic_data": topics}
    frame = frame_of(0, version, part(0, version, "ProduceRequest", **fields))
    request, following = OversizedProduce(len(frame), FIELDS_BYTES + 1000), b""
    for at in range(0, len(frame) + 4, step):
        following += request.feed((frame + b"next")[at : at + step])
    kept = bytes(request.kept)
    decoded, _ = types_of(0, version).read(kept, header_of(kept).end, 100)
    found = [each.records for topic in decoded.topic_data for each in topic.partition_data]
    assert [each and ("cut" if was_cut(each) else bytes(each)) for each in found] == 2 * [
        batches[0],
        "cut",
        *batches[2:],
    ]
    assert (following, request.missing) == (b"next", 0)


def test_other_fields_cannot_exceed_the_limit():
    with pytest.raises(Malformed):
        OversizedProduce(1 << 30, 100).feed(b"\0\0\0\3\0\0\0\1\x7f\xff")

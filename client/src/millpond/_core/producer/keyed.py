"""Records with an idempotency key, which are written once, however often and by whomever they are sent.

Brokers recognise a batch that is sent again by its producer id and its sequence (rule 17). Ordinary producers
choose random ids. Here the id is derived from the idempotency key, and the sequence from the records. So
brokers treat every attempt as the same batch, even one from another process.

`send_many` puts each such batch into a `IdempotencyKeyQueue` of its own, which `accumulator` creates.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

from crc32c import crc32c

from millpond._core.producer.batch import Columns, PendingBatch
from millpond._core.producer.partition_queue import SEQUENCE_MODULUS, Identity, PartitionQueue, Settle
from millpond._core.producer.separating import SEPARATIONS_MAX
from millpond.wire.companions import EXPIRES
from millpond.wire.errors import InvalidRequest, MillpondError, OutOfOrderSequence
from millpond.wire.partitioner import partition_for
from millpond.wire.records import columns as body
from millpond.wire.records.header import KEYED_ID_MIN
from millpond.wire.records.record import Headers
from millpond.wire.trace_context import TRACE_HEADERS

KEY_CHARACTERS_MAX: Final = 255


class IdempotencyKey:
    """An idempotency key, with the producer id and sequence number of its batch in one partition.

    Raises ValueError for an invalid key.
    """

    def __init__(self, text: str, sequence: int = 0) -> None:
        if not isinstance(text, str) or not 0 < len(text) <= KEY_CHARACTERS_MAX:
            raise ValueError(f"idempotency_key must be a str of 1 to {KEY_CHARACTERS_MAX} characters")
        self.text: Final = text
        self.sequence: Final = sequence
        digest = hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()
        # 62 bits of the digest, in the range of producer ids that is reserved for keys (rule 16).
        self.identity: Final = Identity(KEYED_ID_MIN | int.from_bytes(digest[:8], "big") >> 2, 0)

    def partition(self, partitions: int) -> int:
        """The partition for records that name no partition and have no key."""
        return partition_for(self.identity.producer_id.to_bytes(8, "big"), partitions)

    def of(self, records: Columns) -> IdempotencyKey:
        """Return this key with a sequence number that is a checksum of the records.

        The broker can then refuse other records under the same key. Timestamps, trace headers and the time of
        expiry are left out of the checksum, because they differ when a call is repeated.
        """
        headers = records.headers
        if headers:
            headers = [_without_headers(TRACE_HEADERS, record_headers) for record_headers in headers]
        if headers != records.headers and not any(headers or ()):
            headers = None  # the same records without a trace may have no column of headers
        if headers:
            headers = [_without_headers((EXPIRES,), record_headers) for record_headers in headers]
        _, data = body.encode_columns(body.Columns(records.values, records.keys, headers))
        return IdempotencyKey(self.text, crc32c(data) % SEQUENCE_MODULUS)


def _without_headers(names: Sequence[str], headers: Headers) -> Headers:
    """Return the headers without those in `names`."""
    return Headers.from_items(tuple(item for item in headers.multi_items() if item[0] not in names))


class IdempotencyKeyQueue(PartitionQueue):
    """A partition queue that holds a single batch with an idempotency key."""

    def __init__(
        self,
        topic: str,
        topic_id: bytes,
        partition: int,
        settle: Settle,
        *,
        key: IdempotencyKey,
        number: int,
    ) -> None:
        super().__init__(topic, topic_id, partition, settle)
        self.number = number
        self.key = key

    def begin(self, identity: Identity) -> None:
        """Use the identity of the key, and not the producer's."""
        super().begin(self.key.identity)
        self.next_sequence = self.key.sequence

    def sequence(self, batch: PendingBatch) -> None:
        """Assign the sequence of the key."""
        (batch.root or batch).separations = SEPARATIONS_MAX  # never split: a sequence covers the whole batch
        super().sequence(batch)

    def refused(self, batch: PendingBatch, error: MillpondError) -> bool:
        """Record a refusal. Here OutOfOrderSequence means that the key was used for other records."""
        if isinstance(error, OutOfOrderSequence):
            what = f"the idempotency key {self.key.text!r} was already used for different content"
            error = InvalidRequest(reason=what)
        return super().refused(batch, error)

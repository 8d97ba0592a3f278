"""Encodes dead letters (rule Q9), for `queues/dead_letters.py` and the SDK's `embedded/_letters.py`.

A dead letter has the message's key, value and headers. Further headers `millpond-dead-*` say where the
message came from and why it failed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from millpond.wire.records.batch import Batch, Producer, encode_batch
from millpond.wire.records.record import Headers, Record
from millpond_broker.core.queues.progress import LetterProducer, Redelivery

REASON_CHARACTERS_MAX: Final = 1000

Message = Record[bytes | None, bytes | None]


def encode_dead_letters(
    letters: Sequence[tuple[Message, Redelivery]], group: str, producer: LetterProducer, now_ms: int
) -> Batch:
    """Return dead letters as one batch. If it is sent again with the same `producer`, the log notices."""
    keys = [message.key for message, _ in letters]
    has_keys = any(key is not None for key in keys)
    return encode_batch(
        [message.value for message, _ in letters],
        now_ms,
        keys=keys if has_keys else None,
        headers=[_dead_letter_headers(message, group, redelivery) for message, redelivery in letters],
        producer=Producer(producer.producer_id, 0, producer.sequence),
    )


def _dead_letter_headers(message: Message, group: str, redelivery: Redelivery) -> Headers:
    facts = {
        "group": group,
        "topic": message.topic,
        "partition": str(message.partition),
        "offset": str(message.offset),
        "attempts": str(redelivery.failures),
        "reason": redelivery.reason[:REASON_CHARACTERS_MAX],
    }
    added = [(f"millpond-dead-{name}", value.encode(errors="replace")) for name, value in facts.items()]
    return Headers([*message.headers.multi_items(), *added])

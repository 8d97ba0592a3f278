"""Records with an idempotency key are written once, whatever happens to the attempts."""

from __future__ import annotations

import pytest

from millpond._core.producer.batch import Columns, PendingBatch
from millpond._core.producer.keyed import IdempotencyKey
from millpond.wire.companions import EXPIRES
from millpond.wire.errors import InvalidRequest, Outcome
from millpond.wire.records.record import Headers
from tests.unit.sdk.core.producer.produce_world import TOPIC, World


def send(world: World, key: str, values: list[bytes], partition: int = 0) -> PendingBatch:
    columns = Columns(values, None, None, world.accumulator.now_ms)
    size = 10 * len(values)
    assert world.accumulator.take_room(size)
    queue = world.accumulator.keyed_queue(
        world.view.topics[TOPIC], partition, IdempotencyKey(key).of(columns)
    )
    batch = world.topic.add_columns(queue, columns, size)
    batch.reported = True
    return batch


@pytest.mark.simulations
@pytest.mark.parametrize("seed", range(30))
def test_repeated_calls_write_once_between_other_records_and_under_faults(seed: int) -> None:
    """Also calls at the same time, and after the leader has changed."""
    world = World(seed, faults=0.2)
    wanted = {f"key-{number}": [b"%d" % (10_000 + 2 * number), b"x%d" % number] for number in range(8)}
    batches: list[tuple[str, PendingBatch]] = []
    for _ in range(150):
        world.step()
        if world.random.random() < 0.3:
            key = world.random.choice(list(wanted))
            batches.append((key, send(world, key, wanted[key])))
            world.end_tick()
    world.heal()
    batches += [(key, send(world, key, values)) for key, values in wanted.items()]  # who does not give up
    world.end_tick()
    world.heal()
    stored = world.logs[0].values
    for key, values in wanted.items():
        assert stored.count(values[0]) == stored.count(values[1]) == 1
        at = stored.index(values[0])
        assert stored[at + 1] == values[1]
        offsets = {batch.acked_base_offset for name, batch in batches if name == key and batch.error is None}
        assert offsets == {at}
    for number in list(world.wires):  # some attempts that were given up may still be answered there
        world.break_stream(number)
    assert all(number == 0 for _, _, number in world.accumulator.queues), "their queues are forgotten"
    assert all(queue.number == 0 for peer in world.sender.peers.values() for queue in peer.queues)


def test_a_key_that_is_used_for_something_else_is_refused() -> None:
    world = World(1, faults=0.0)
    first = send(world, "k", [b"1"])
    world.heal()
    second = send(world, "k", [b"2"])
    world.heal()
    assert first.error is None
    assert isinstance(second.error, InvalidRequest)
    assert second.error.outcome is Outcome.NOT_WRITTEN
    assert "'k'" in str(second.error)
    assert world.logs[0].values == [b"1"]


def test_a_message_that_expires_later_at_every_attempt_is_the_same() -> None:
    def sequence(expires: bytes, other: bytes) -> int:
        headers = Headers([("other", other), (EXPIRES, expires)])
        return IdempotencyKey("k").of(Columns([b"v"], None, [headers], 0)).sequence

    assert sequence(b"1", b"x") == sequence(b"2", b"x") != sequence(b"1", b"y")


@pytest.mark.parametrize("key", ["", "x" * 256, 17])
def test_a_key_is_a_short_text(key: object) -> None:
    with pytest.raises(ValueError, match="1 to 255 characters"):
        IdempotencyKey(key)


def test_the_trace_of_a_call_does_not_make_it_another_one() -> None:
    def sequence(headers: list[Headers] | None) -> int:
        return IdempotencyKey("k").of(Columns([b"1", b"2"], None, headers, 0)).sequence

    def traced(span: str, **more: bytes) -> Headers:
        return Headers({"traceparent": span.encode(), "tracestate": b"x", **more})

    assert sequence([traced("1"), traced("2")]) == sequence([traced("3"), Headers()]) == sequence(None)
    with_header = [Headers({"h": b""}), Headers()]
    assert sequence([traced("1", h=b""), traced("2")]) == sequence(with_header) != sequence(None)

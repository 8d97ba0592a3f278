"""How much of what clients have sent may wait in a Kafka gateway."""

from __future__ import annotations

from millpond_gateway.kafka.gateway import BACKLOG_BYTES_MAX, Backlog


def test_clients_go_on_once_there_is_room_again():
    backlog, gone_on = Backlog(), []

    def go_on() -> None:
        gone_on.append(backlog.is_full)

    backlog.add(BACKLOG_BYTES_MAX)
    assert not backlog.is_full
    backlog.add(10)
    assert backlog.is_full
    backlog.call_when_room(go_on)
    backlog.call_when_room(go_on)
    backlog.add(5)
    backlog.add(-10)
    assert gone_on == []
    backlog.add(-5)
    backlog.add(-5)
    assert gone_on == [False]

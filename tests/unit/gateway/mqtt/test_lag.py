"""A pool measures how late it dispatches, and its heartbeat tells the others."""

from millpond_gateway.mqtt.peers import Peers, encode_heartbeat
from millpond_gateway.mqtt.routing.lag import PACE_SECONDS_MAX, DeliveryLag, eased


def test_the_lag_counts_from_when_a_message_was_first_known():
    ends = [100, 5]
    lag = DeliveryLag()
    lag.record_dispatch(0, 0, 10.0, ends.copy)
    ends[0] = 200
    lags = []
    for partition, offset, now in (0, 50, 11.0), (0, 99, 13.0), (0, 100, 13.5), (1, 5, 14.0):
        lag.record_dispatch(partition, offset, now, ends.copy)
        lags.append(lag.seconds)
    assert (lags, lag.take_peak()) == ([1.0, 3.0, 2.5, 0.0], 3.0)


def test_a_pool_that_dispatches_nothing_is_not_behind():
    lag = DeliveryLag()
    for now in 0.0, 5.0:
        lag.record_dispatch(0, 0, now, lambda: [100])
    assert [(lag.take_peak(), lag.seconds) for _ in range(2)] == [(5.0, 5.0), (0.0, 0.0)]


def test_the_pace_eases_in_steps_until_there_is_none():
    paces = [PACE_SECONDS_MAX]
    while paces[-1]:
        paces.append(eased(paces[-1]))
    assert [round(1 / each) for each in paces[:-1]] == [4, 8, 16, 32, 64, 128]


def test_the_lag_of_another_pool_counts_until_its_next_heartbeat_or_its_end():
    peers, lags = Peers("own"), []
    for pool, lag_s in ("a", 2.5), ("b", 1.5), ("a", 0.0), ("b", None):
        peers.record_heartbeat(pool, None if lag_s is None else encode_heartbeat((), (), (), lag_s), 0.0)
        lags.append(peers.highest_lag_s)
    assert lags == [2.5, 2.5, 1.5, 0.0]

"""Which gateways are there, and what belongs to which of them."""

from __future__ import annotations

from millpond_gateway.kafka.peers import (
    BEAT_SECONDS,
    FORGOTTEN_SECONDS,
    Peer,
    Peers,
    decode_heartbeat,
    peer_at,
)
from millpond_gateway.shared.membership import DEAD_SECONDS

ONE, TWO, THREE = (peer_at("10.0.0.1", port) for port in (9092, 9093, 9094))
PARTITIONS = range(300)


def key(peer: Peer) -> bytes:
    return str(peer.id).encode()


def meet(own: Peer, *others: Peer) -> Peers:
    peers = Peers(own)
    for peer in (own, *others):
        peers.record_heartbeat(key(peer), peer.to_heartbeat(), 0.0)
    return peers


def beat(peers: Peers, seconds: float, *others: Peer, start: float = 0.0) -> float:
    """Let time pass in which this gateway and some others renew their values. Returns the time."""
    now = start
    while now < start + seconds:
        now += BEAT_SECONDS
        for peer in (peers.own, *others):
            peers.record_heartbeat(key(peer), peer.to_heartbeat(), now)
    return now


def test_all_gateways_see_the_same_owners_and_each_has_a_share():
    views = [meet(ONE, TWO, THREE), meet(TWO, THREE, ONE), meet(THREE, ONE, TWO)]
    owners = [[view.owner_of("partition", "orders", number) for number in PARTITIONS] for view in views]
    assert owners[0] == owners[1] == owners[2]
    assert min(owners[0].count(peer) for peer in (ONE, TWO, THREE)) > len(PARTITIONS) / 5
    assert views[0].controller == views[1].controller


def test_only_what_a_gateway_had_moves_when_it_goes():
    peers = meet(ONE, TWO, THREE)
    before = [peers.owner_of("group", f"g{number}") for number in PARTITIONS]
    peers.record_heartbeat(key(THREE), None, 1.0)
    after = [peers.owner_of("group", f"g{number}") for number in PARTITIONS]
    assert peers.all == tuple(sorted((ONE, TWO)))
    assert all(new == old for old, new in zip(before, after, strict=True) if old != THREE)
    assert THREE not in after


def test_a_silent_gateway_is_gone_unless_this_one_was_cut_off_itself():
    peers = meet(ONE, TWO, THREE)
    peers.record_heartbeat(key(ONE), ONE.to_heartbeat(), 1000.0)  # nothing was read for a long time
    assert len(peers.all) == 3
    beat(peers, DEAD_SECONDS + BEAT_SECONDS, TWO, start=1000.0)
    assert peers.all == tuple(sorted((ONE, TWO)))


def test_a_new_gateway_gives_those_that_were_there_a_moment_to_show():
    peers = Peers(ONE)
    peers.record_existing(key(TWO))
    peers.record_heartbeat(key(ONE), ONE.to_heartbeat(), 0.0)
    assert peers.is_discovering
    peers.record_heartbeat(key(TWO), TWO.to_heartbeat(), 0.1)
    assert not peers.is_discovering
    cannot_write = Peers(ONE)
    cannot_write.record_existing(key(TWO))
    assert cannot_write.is_discovering
    cannot_write.stop_discovering()
    assert not cannot_write.is_discovering
    others_are_gone = Peers(ONE)
    others_are_gone.record_existing(key(TWO))
    beat(others_are_gone, 2 * BEAT_SECONDS)
    assert not others_are_gone.is_discovering


def test_values_of_gateways_that_never_come_back_are_deleted_once():
    peers = Peers(ONE)
    peers.record_existing(key(TWO))
    peers.record_existing(key(THREE))
    now = beat(peers, DEAD_SECONDS, THREE)
    assert TWO not in peers.all
    assert peers.forget_long_dead() == []
    beat(peers, FORGOTTEN_SECONDS, THREE, start=now)
    assert peers.forget_long_dead() == [key(TWO)]
    assert peers.forget_long_dead() == []


def test_a_guessed_address_is_used_only_among_several_gateways():
    peers = Peers(ONE, is_advertised=False)
    assert peers.address_of(ONE, ("localhost", 1)) == ("localhost", 1)
    peers.record_heartbeat(key(TWO), TWO.to_heartbeat(), 0.0)
    assert peers.address_of(ONE, ("localhost", 1)) == (ONE.host, ONE.port)
    assert peers.address_of(TWO, ("localhost", 1)) == (TWO.host, TWO.port)


def test_a_heartbeat_is_stored_as_the_previous_release_reads_it():
    assert ONE.to_heartbeat() == b'{"id":816666990,"host":"10.0.0.1","port":9092,"rack":""}'


def test_a_restarted_gateway_does_not_wait_for_its_earlier_run():
    peers = Peers(ONE)
    peers.record_existing(key(ONE))
    peers.record_heartbeat(key(ONE), ONE.to_heartbeat(), 0.0)
    assert not peers.is_discovering
    beat(peers, FORGOTTEN_SECONDS)
    assert (peers.all, peers.forget_long_dead()) == ((ONE,), [])


def test_values_in_other_words_are_no_gateway():
    assert decode_heartbeat(ONE.to_heartbeat()) == ONE
    for value in (b"", b"[]", b"{}", b'{"id": "x", "host": "h", "port": 1}', b"\xff"):
        assert decode_heartbeat(value) is None

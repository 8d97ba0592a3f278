"""Which gateways are there, and what belongs to which of them."""

from __future__ import annotations

from millpond_gateway.kafka.peers import (
    BEAT_SECONDS,
    FORGOTTEN_SECONDS,
    Peer,
    Peers,
    peer_at,
    peer_of,
)
from millpond_gateway.shared.membership import DEAD_SECONDS

ONE, TWO, THREE = (peer_at("10.0.0.1", port) for port in (9092, 9093, 9094))
PARTITIONS = range(300)


def key(peer: Peer) -> bytes:
    return str(peer.id).encode()


def meet(own: Peer, *others: Peer) -> Peers:
    peers = Peers(own)
    for peer in (own, *others):
        peers.changed(key(peer), peer.value(), 0.0)
    return peers


def beat(peers: Peers, seconds: float, *others: Peer, start: float = 0.0) -> float:
    """Let time pass in which this gateway and some others renew their values. Returns the time."""
    now = start
    while now < start + seconds:
        now += BEAT_SECONDS
        for peer in (peers.own, *others):
            peers.changed(key(peer), peer.value(), now)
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
    peers.changed(key(THREE), None, 1.0)
    after = [peers.owner_of("group", f"g{number}") for number in PARTITIONS]
    assert peers.all == tuple(sorted((ONE, TWO)))
    assert all(new == old for old, new in zip(before, after, strict=True) if old != THREE)
    assert THREE not in after


def test_a_silent_gateway_is_gone_unless_this_one_was_cut_off_itself():
    peers = meet(ONE, TWO, THREE)
    peers.changed(key(ONE), ONE.value(), 1000.0)  # nothing was read for a long time
    assert len(peers.all) == 3
    beat(peers, DEAD_SECONDS + BEAT_SECONDS, TWO, start=1000.0)
    assert peers.all == tuple(sorted((ONE, TWO)))


def test_a_new_gateway_gives_those_that_were_there_a_moment_to_show():
    peers = Peers(ONE)
    assert not peers.has_met
    peers.read(key(TWO))
    peers.changed(key(ONE), ONE.value(), 0.0)
    assert not peers.has_met
    peers.changed(key(TWO), TWO.value(), 0.1)
    assert peers.has_met
    cannot_write = Peers(ONE)
    cannot_write.read(key(TWO))
    assert cannot_write.may_have_others
    cannot_write.settle()
    assert not cannot_write.may_have_others
    others_are_gone = Peers(ONE)
    others_are_gone.read(key(TWO))
    beat(others_are_gone, 2 * BEAT_SECONDS)
    assert others_are_gone.has_met


def test_values_of_gateways_that_never_come_back_are_deleted_once():
    peers = Peers(ONE)
    peers.read(key(TWO))
    peers.read(key(THREE))
    now = beat(peers, DEAD_SECONDS, THREE)
    assert TWO not in peers.all
    assert peers.forgotten() == []
    beat(peers, FORGOTTEN_SECONDS, THREE, start=now)
    assert peers.forgotten() == [key(TWO)]
    assert peers.forgotten() == []


def test_a_guessed_address_is_used_only_among_several_gateways():
    peers = Peers(ONE, is_advertised=False)
    assert peers.address_of(ONE, ("localhost", 1)) == ("localhost", 1)
    peers.changed(key(TWO), TWO.value(), 0.0)
    assert peers.address_of(ONE, ("localhost", 1)) == (ONE.host, ONE.port)
    assert peers.address_of(TWO, ("localhost", 1)) == (TWO.host, TWO.port)


def test_a_heartbeat_is_stored_as_older_gateways_read_it():
    assert ONE.value() == b'{"id":816666990,"host":"10.0.0.1","port":9092,"rack":""}'


def test_a_restarted_gateway_does_not_wait_for_its_earlier_run():
    peers = Peers(ONE)
    peers.read(key(ONE))
    peers.changed(key(ONE), ONE.value(), 0.0)
    assert peers.has_met
    beat(peers, FORGOTTEN_SECONDS)
    assert (peers.all, peers.forgotten()) == ((ONE,), [])


def test_values_in_other_words_are_no_gateway():
    assert peer_of(ONE.value()) == ONE
    for value in (b"", b"[]", b"{}", b'{"id": "x", "host": "h", "port": 1}', b"\xff"):
        assert peer_of(value) is None

"""Which session pools are alive, and which of them looks after those that are not."""

from __future__ import annotations

from millpond_gateway.mqtt.peers import HELLO_SECONDS, Peers, encode_heartbeat
from millpond_gateway.shared.membership import DEAD_SECONDS

VALUE = encode_heartbeat((5, 7), ["$share/a/b"])


class SessionPool(Peers):
    """One that reads its own value each second, as long as the cluster is there."""

    def __init__(self) -> None:
        super().__init__("b")
        self.now = 0.0
        self.record_heartbeat(self.own, VALUE, self.now)

    def live(self, seconds: float) -> None:
        for _ in range(int(seconds)):
            self.now += 1.0
            self.record_heartbeat(self.own, VALUE, self.now)

    def hear(self, pool_id: str, value: bytes | None = VALUE) -> bool:
        return self.record_heartbeat(pool_id, value, self.now)


def test_a_session_pool_is_alive_as_long_as_it_says_so():
    pool = SessionPool()
    assert pool.hear("a")  # it is new, and gets an answer
    assert not pool.hear("a")
    pool.live(DEAD_SECONDS - 1)
    assert pool.is_alive("a")
    pool.live(1)
    assert not pool.is_alive("a")
    assert pool.is_alive("b")
    assert pool.dead_pools() == ["a"]


def test_a_heartbeat_is_stored_as_older_gateways_read_it():
    assert VALUE == b'{"settled":[5,7],"shares":["$share/a/b"]}'


def test_a_heartbeat_has_the_leader_epochs_of_its_offsets():
    pool = Peers("b")
    pool.record_heartbeat("a", encode_heartbeat((5, 7), (), (2, 0)), 0)
    pool.record_heartbeat("older", VALUE, 0)
    assert (pool.settled_epochs_of("a"), pool.settled_epochs_of("older")) == ((2, 0), ())


def test_nobody_has_died_while_the_cluster_was_away():
    pool = SessionPool()
    pool.hear("a")
    pool.now += 60.0
    pool.live(1)
    assert pool.is_alive("a")
    assert pool.dead_pools() == []


def test_values_of_session_pools_that_died_earlier_do_not_count_for_long():
    pool = SessionPool()
    pool.record_existing("a", VALUE)
    assert pool.is_discovering(HELLO_SECONDS / 2)
    assert not pool.is_alive("a")
    assert pool.rank(HELLO_SECONDS / 2) is None
    assert pool.rank(HELLO_SECONDS) == 0
    assert pool.dead_pools() == []
    pool.live(DEAD_SECONDS)
    assert pool.dead_pools() == ["a"]
    assert pool.settled_offsets_of("a") == (5, 7)


def test_the_first_session_pool_that_is_alive_looks_after_the_others():
    pool = SessionPool()
    pool.hear("a")
    pool.live(DEAD_SECONDS - 1)
    pool.hear("c")
    assert pool.rank(pool.now) == 1
    pool.live(1)
    assert pool.rank(pool.now) == 0


def test_sessions_are_looked_for_once_after_a_session_pool_has_gone():
    pool = SessionPool()
    pool.live(DEAD_SECONDS)
    assert pool.should_adopt()
    assert not pool.should_adopt()
    pool.hear("a")
    pool.hear("a", None)
    pool.live(DEAD_SECONDS - 1)
    assert not pool.should_adopt()  # its clients may come back
    pool.live(1)
    assert pool.should_adopt()


def test_a_shared_subscription_is_known_while_its_session_pool_is_alive():
    pool = SessionPool()
    pool.hear("a")
    assert pool.pools_with_share("$share/a/b") == ["a"]
    pool.live(DEAD_SECONDS)
    assert pool.pools_with_share("$share/a/b") == []

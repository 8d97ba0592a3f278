"""Which hubs are alive, and which of them looks after those that are not."""

from __future__ import annotations

from millpond_gateway.mqtt.peers import HELLO_SECONDS, Peers, encode_heartbeat
from millpond_gateway.shared.membership import DEAD_SECONDS

VALUE = encode_heartbeat((5, 7), ["$share/a/b"])


class Hub(Peers):
    """One that reads its own value each second, as long as the cluster is there."""

    def __init__(self) -> None:
        super().__init__("b")
        self.now = 0.0
        self.record_heartbeat(self.own, VALUE, self.now)

    def live(self, seconds: float) -> None:
        for _ in range(int(seconds)):
            self.now += 1.0
            self.record_heartbeat(self.own, VALUE, self.now)

    def hear(self, hub: str, value: bytes | None = VALUE) -> bool:
        return self.record_heartbeat(hub, value, self.now)


def test_a_hub_is_alive_as_long_as_it_says_so():
    hub = Hub()
    assert hub.hear("a")  # it is new, and gets an answer
    assert not hub.hear("a")
    hub.live(DEAD_SECONDS - 1)
    assert hub.is_alive("a")
    hub.live(1)
    assert not hub.is_alive("a")
    assert hub.is_alive("b")
    assert hub.dead_hubs() == ["a"]


def test_a_heartbeat_is_stored_as_older_gateways_read_it():
    assert VALUE == b'{"settled":[5,7],"shares":["$share/a/b"]}'


def test_a_heartbeat_has_the_leader_epochs_of_its_offsets():
    hub = Peers("b")
    hub.record_heartbeat("a", encode_heartbeat((5, 7), (), (2, 0)), 0)
    hub.record_heartbeat("older", VALUE, 0)
    assert (hub.settled_epochs_of("a"), hub.settled_epochs_of("older")) == ((2, 0), ())


def test_nobody_has_died_while_the_cluster_was_away():
    hub = Hub()
    hub.hear("a")
    hub.now += 60.0
    hub.live(1)
    assert hub.is_alive("a")
    assert hub.dead_hubs() == []


def test_values_of_hubs_that_died_earlier_do_not_count_for_long():
    hub = Hub()
    hub.record_existing("a", VALUE)
    assert hub.is_discovering(HELLO_SECONDS / 2)
    assert not hub.is_alive("a")
    assert hub.rank(HELLO_SECONDS / 2) is None
    assert hub.rank(HELLO_SECONDS) == 0
    assert hub.dead_hubs() == []
    hub.live(DEAD_SECONDS)
    assert hub.dead_hubs() == ["a"]
    assert hub.settled_offsets_of("a") == (5, 7)


def test_the_first_hub_that_is_alive_looks_after_the_others():
    hub = Hub()
    hub.hear("a")
    hub.live(DEAD_SECONDS - 1)
    hub.hear("c")
    assert hub.rank(hub.now) == 1
    hub.live(1)
    assert hub.rank(hub.now) == 0


def test_sessions_are_looked_for_once_after_a_hub_has_gone():
    hub = Hub()
    hub.live(DEAD_SECONDS)
    assert hub.should_adopt()
    assert not hub.should_adopt()
    hub.hear("a")
    hub.hear("a", None)
    hub.live(DEAD_SECONDS - 1)
    assert not hub.should_adopt()  # its clients may come back
    hub.live(1)
    assert hub.should_adopt()


def test_a_shared_subscription_is_known_while_its_hub_is_alive():
    hub = Hub()
    hub.hear("a")
    assert hub.hubs_with_share("$share/a/b") == ["a"]
    hub.live(DEAD_SECONDS)
    assert hub.hubs_with_share("$share/a/b") == []

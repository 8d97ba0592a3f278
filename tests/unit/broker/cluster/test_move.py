"""Which starts of a voter are a move of its cluster (rule 78)."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from millpond.wire.errors import InvalidConfig
from millpond_broker.cluster.move import end_move, plan_move
from millpond_broker.core.metadata.brokers import move_cluster, register_broker, without_left_behind
from millpond_broker.core.metadata.commands import Envelope, InitCluster, MoveCluster, RegisterBroker, Voter
from millpond_broker.metadata.command_codec import encode, encode_snapshot
from millpond_broker.metadata.raft_log import Entry, EntryKind
from millpond_broker.metadata.single_voter import replayed
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import Store, format_directory
from tests.sim.disk import SimFiles

DATA = Path("/data")


def disk_of(added: str, registered: str) -> SimFiles:
    """Each argument has one letter per voter, which is its address."""
    disk = SimFiles(Random(0))
    disk.make_directory(DATA)
    disk.sync_directory(Path("/"))
    voters = tuple(Voter(key, f"disk-{key}", address) for key, address in enumerate(added, 1))
    first = encode(Envelope(bytes(16), 1, 0, InitCluster(bytes(16), voters)))
    format_directory(disk, DATA, first, term=1, vote="1")
    with closing(Store.open(disk, DATA).raft_log) as log:
        for key, address in enumerate(registered, 1):
            command = RegisterBroker(key, bytes(16), f"disk-{key}", "client", address, "", "")
            data = encode(Envelope(bytes(16), key + 1, 0, command))
            log.append([Entry(log.last_index + 1, 1, EntryKind.COMMAND, data)])
    return disk


def dialed(disk: SimFiles, configured: str) -> str | None:
    """Start voter 1, and return the addresses of its move. A dash leaves a voter out of the configuration."""
    move = plan_move(disk, DATA, 1, {key: it for key, it in enumerate(configured, 1) if it != "-"})
    return None if move is None else "".join(move.new.values())


@pytest.mark.parametrize(
    ("added", "registered", "configured", "expected"),
    [
        pytest.param("abc", "abc", "abc", None, id="unchanged"),
        pytest.param("abc", "abc", "xyz", "xyz", id="all-new"),
        pytest.param("abc", "abc", "bca", "bca", id="swapped"),
        pytest.param("abc", "abc", "xy-", "xy", id="majority"),
        pytest.param("abc", "abc", "xbc", None, id="one-voter-moves"),
        pytest.param("abc", "ayz", "xbc", None, id="outdated-file"),
        pytest.param("abc", "ayz", "xyz", None, id="last-voter-moves"),
        pytest.param("abc", "abc", "ayz", None, id="own-address-is-not-new"),
        pytest.param("abc", "abc", "x--yz", None, id="file-adds-no-voters"),
        pytest.param("abc", "abc", "xyzd", "xyz", id="voter-added-after-the-copy"),
        pytest.param("abcde", "abcde", "xyzde", "xyz", id="three-of-five"),
        pytest.param("abcde", "abcde", "xy---", None, id="file-shrinks-no-quorum"),
        pytest.param("a", "a", "x", None, id="only-broker"),
    ],
)
def test_a_voter_moves_if_it_and_a_majority_have_new_addresses(added, registered, configured, expected):
    disk = disk_of(added, registered)
    operations = disk.operations
    assert dialed(disk, configured) == expected
    assert expected or disk.operations == operations, "any other start changes nothing"


def test_a_move_outlasts_a_power_loss_and_an_earlier_configuration():
    disk = disk_of("abc", "abc")
    dialed(disk, "xyz")
    disk.crash()
    for configured in "abc", "xbc":
        with pytest.raises(InvalidConfig) as raised:
            dialed(disk, configured)
        assert raised.value.key == "cluster.voters"
    assert dialed(disk, "xyw") == "xyw", "a typo can be corrected"
    end_move(disk, DATA, None)
    assert dialed(disk, "abc") is None


def test_the_configured_address_of_a_broker_that_has_not_registered_since_a_move_is_ignored():
    store = Store.open(disk_of("abc", "abcd"), DATA)
    with closing(store.raft_log):
        before = replayed(store)
    after, _ = move_cluster(before, 9, MoveCluster((Voter(1, "", "x"), Voter(2, "", "y"))))
    configured = dict(enumerate("xycd", 1))
    assert without_left_behind(configured, before) == configured
    assert without_left_behind(configured, after) == {}
    after, _ = register_broker(after, 10, RegisterBroker(4, bytes(16), "disk-4", "client", "d", "", ""))
    assert without_left_behind(configured, after) == {4: "d"}


def test_no_entry_from_before_a_move_is_left_for_a_new_voter_to_replay():
    disk = disk_of("abc", "abc")
    dialed(disk, "xyz")
    store = Store.open(disk, DATA)
    with closing(store.raft_log):
        image = replayed(store)
    end_move(disk, DATA, Snapshot(image.version, 1, encode_snapshot(image)))
    disk.crash()
    with closing(Store.open(disk, DATA).raft_log) as log:
        assert (log.first_index, log.entries(1)) == (image.version + 1, [])

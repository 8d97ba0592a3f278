"""The view of a cluster: what an update adds, takes away, and does not bring back."""

from __future__ import annotations

import pytest

from millpond._core.cluster_view import (
    RECORD_BYTES_MAX_DEFAULT,
    ClusterUpdate,
    ClusterView,
    TopicView,
)
from millpond.errors import UnknownTopic
from tests.unit.sdk.core.views import broker, topic, update


def test_the_first_update_replaces_everything() -> None:
    view = ClusterView().updated(update(5, topic("a", 1), whole=True))
    assert (view.version, view.controller_id, sorted(view.topics)) == (5, 1, ["a"])
    assert view.updated(update(6, topic("b", 1), whole=True)).topics.keys() == {"b"}


def test_a_later_update_adds_changes_and_removes_topics() -> None:
    view = ClusterView().updated(update(5, topic("a", 1), topic("b", 2), whole=True))
    after = view.updated(update(6, topic("a", 3), topic("c", 1), removed=(topic("b", 2).topic_id,)))
    assert sorted(after.topics) == ["a", "c"]
    leader = after.leader("a", 0)
    assert leader is not None
    assert leader.id == 3
    assert sorted(view.topics) == ["a", "b"], "the earlier view stays as it was"


def test_a_topic_made_again_in_one_update_is_the_new_one() -> None:
    view = ClusterView().updated(update(1, topic("a", 1), whole=True))
    again = topic("a", 1, 2, generation=1)
    assert view.updated(update(3, again, removed=(topic("a", 1).topic_id,))).topics["a"] == again


def test_older_metadata_from_a_lagging_broker_are_ignored() -> None:
    view = ClusterView().updated(update(5, topic("a", 1), whole=True))
    assert view.updated(update(4, whole=True)) is view
    assert view.updated(update(5, topic("b", 1))) is view
    caught_up = view.updated(update(6, topic("b", 1)))
    assert sorted(caught_up.topics) == ["a", "b"]


def test_another_cluster_counts_versions_anew() -> None:
    view = ClusterView().updated(update(5, topic("a", 1), whole=True))
    other = view.updated(update(1, topic("b", 1), whole=True, cluster=b"d" * 16))
    assert (other.version, list(other.topics)) == (1, ["b"])


def test_a_partition_without_a_known_leader_has_none() -> None:
    view = ClusterView().updated(update(1, topic("a", 2, None, 9), whole=True))
    assert view.leader("a", 0) == broker(2)
    assert view.leader("a", 1) is None
    assert view.leader("a", 2) is None, "a broker that is not a member"
    assert view.leader("a", 3) is None
    assert view.leader("a", -1) is None
    assert view.leader("b", 0) is None


def test_a_topic_has_the_size_limit_of_its_records() -> None:
    assert topic("a", 1).record_bytes_max == RECORD_BYTES_MAX_DEFAULT
    assert topic("a", 1)._replace(config={"record_bytes_max": "77"}).record_bytes_max == 77


def test_looking_up_a_topic_that_was_deleted_meanwhile_is_a_typed_error() -> None:
    made = ClusterUpdate(True, b"c", 1, None, (), (TopicView("a", b"id", (), 1, 1, {}),), (), 0)
    deleted = made._replace(whole=False, version=2, topics=(), removed_topic_ids=(b"id",))
    view = ClusterView().updated(made).updated(deleted)
    assert view.topics.get("a") is None
    with pytest.raises(UnknownTopic):
        view.topics["a"]

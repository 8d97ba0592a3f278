"""A snapshot has a field that earlier versions refuse only if they could not restore it."""

from __future__ import annotations

import json

import pytest

from millpond._core.backup.snapshot import Snapshot, decode, encode


@pytest.mark.parametrize(
    ("user", "marks"),
    [({"name": "anna"}, set()), ({"name": "anna", "other_keys": [{}]}, {"has_other_keys"})],
)
def test_only_a_snapshot_with_other_keys_of_a_password_is_marked(user, marks):
    snapshot = Snapshot(id="id", created_ms=1, cluster="cluster", requests={"users": [user]})
    data = encode(snapshot)
    assert json.loads(data.partition(b"\n")[2]).keys() & {"left_out", "missing", "has_other_keys"} == marks
    assert decode(data) == snapshot

"""The checks of the directories that `millpond broker --alone --with` names."""

from __future__ import annotations

from pathlib import Path

import pytest

from millpond.wire.errors import InvalidRequest, NotADataDirectory
from millpond_broker.cluster.survivors import check_paths
from millpond_broker.storage.files import OsFiles


@pytest.mark.parametrize(
    ("own", "others", "error"),
    [
        ("missing", [], NotADataDirectory),
        ("empty", [], NotADataDirectory),
        ("a", ["missing"], NotADataDirectory),
        ("a", ["b", "empty"], NotADataDirectory),
        ("a", ["b", "a"], InvalidRequest),
        ("a", ["b", "link-to-b"], InvalidRequest),
    ],
)
def test_a_mistyped_directory_is_rejected_and_not_created(tmp_path: Path, own, others, error) -> None:
    for name in "a", "b":
        (tmp_path / name).mkdir()
        (tmp_path / name / "identity").touch()
    (tmp_path / "empty").mkdir()
    (tmp_path / "link-to-b").symlink_to("b")
    before = set(tmp_path.rglob("*"))
    check_paths(OsFiles(), tmp_path / "a", [tmp_path / "b"])
    with pytest.raises(error):
        check_paths(OsFiles(), tmp_path / own, [tmp_path / name for name in others])
    assert set(tmp_path.rglob("*")) == before

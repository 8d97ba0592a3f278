"""An open file knows whether it is still at its path, also where statx is missing or forbidden."""

import pytest

from millpond_broker import platforms
from millpond_broker.storage import files


@pytest.mark.parametrize(
    "statx", [platforms._statx, None, lambda *_: -1], ids=["real", "missing", "forbidden"]
)
def test_a_file_that_was_replaced_or_removed_is_not_at_its_path(tmp_path, monkeypatch, statx):
    monkeypatch.setattr(platforms, "_statx", statx)
    path, other = tmp_path / "log", tmp_path / "other"
    file = files.OsFiles().open(path, create=True)
    try:
        assert file.is_at(path)
        other.touch()
        other.replace(path)
        assert not file.is_at(path)
        path.unlink()
        assert not file.is_at(path)
    finally:
        file.close()

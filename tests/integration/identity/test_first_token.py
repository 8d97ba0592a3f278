"""A token that was made before its cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

import millpond.sync
from millpond.errors import InvalidConfig
from millpond.testing import LocalCluster
from millpond_broker.access.admin_token import read_first_token

pytestmark = pytest.mark.everyday

TOKEN = f"mpt_first_{'5a' * 24}"


def test_a_new_cluster_takes_it_and_once_revoked_it_stays_so(tmp_path: Path) -> None:
    (file := tmp_path / "token").write_text(f"{TOKEN}\r\n", encoding="utf-16")
    config = {"security.required": True, "security.first_token_file": file}
    with LocalCluster(data_dir=tmp_path / "data", config=config) as cluster:
        with millpond.sync.connect(cluster.bootstrap, token=TOKEN) as client:
            assert client.admin.identify().name == "admin"
        with millpond.sync.connect(cluster.bootstrap, token=cluster.admin_token) as client:
            client.admin.revoke_token("first")
    with (
        LocalCluster(data_dir=tmp_path / "data", config=config) as cluster,
        millpond.sync.connect(cluster.bootstrap, token=cluster.admin_token) as client,
    ):
        assert [token.id for token in client.admin.list_tokens()] == ["admin-1"]


@pytest.mark.parametrize("text", [None, "", "secret", TOKEN[:-1], TOKEN.replace("first", "admin-1")])
def test_a_file_without_such_a_token_is_refused(tmp_path: Path, text: str | None) -> None:
    if text is not None:
        (tmp_path / "token").write_text(text)
    with pytest.raises(InvalidConfig, match="first_token_file"):
        read_first_token(tmp_path / "token")


def test_it_is_refused_where_nobody_signs_in(tmp_path: Path) -> None:
    config = {"security.first_token_file": tmp_path / "token"}
    with pytest.raises(InvalidConfig, match=r"needs security\.required"), LocalCluster(config=config):
        pass

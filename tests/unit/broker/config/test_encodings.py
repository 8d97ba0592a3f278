"""A configuration file that an editor has saved in another encoding is refused in plain words."""

import pytest

from millpond.errors import InvalidConfig
from millpond_broker import config


@pytest.mark.parametrize(
    ("encoding", "reason"),
    [
        ("utf-16", "is UTF-16"),
        ("utf-16-be", "is UTF-16"),
        ("utf-32", "is UTF-32"),
        ("cp1252", "line 3 is not UTF-8"),
    ],
)
def test_the_encoding_is_named(tmp_path, encoding, reason):
    path = tmp_path / "broker.toml"
    path.write_text('[broker]\nid = 1\ndata_dir = "größe"\n', encoding=encoding)
    with pytest.raises(InvalidConfig, match=f"{reason}; save it as UTF-8"):
        config.load(path, {}, {})

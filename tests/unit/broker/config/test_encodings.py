"""A configuration file is read as editors save it. One in a code page is refused in plain words."""

from pathlib import Path

import pytest

from millpond.errors import InvalidConfig
from millpond_broker import config

TEXT = '[broker]\nid = 1\ndata_dir = "/größe"\n'


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_unicode_is_read(tmp_path, encoding):
    path = tmp_path / "broker.toml"
    path.write_text(TEXT, encoding=encoding, newline="\r\n")
    assert config.load(path, {}, {}).broker.data_dir == Path("/größe")


def test_a_code_page_is_refused_with_its_line(tmp_path):
    path = tmp_path / "broker.toml"
    path.write_text(TEXT, encoding="cp1252")
    with pytest.raises(InvalidConfig, match="line 3 is not UTF-8; save it as UTF-8"):
        config.load(path, {}, {})

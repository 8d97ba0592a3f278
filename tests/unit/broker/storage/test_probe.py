"""Asking the kernel whether bytes are in the page cache."""

import errno
import os
import socket
from unittest.mock import Mock

import pytest

from millpond_broker import platforms


@pytest.mark.skipif(platforms._preadv2 is None, reason="the C library has no preadv2")
def test_a_python_without_the_flag_asks_the_c_library(monkeypatch):
    """A socket stands for the file, because there a test decides whether a read would wait."""
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    source, sink = socket.socketpair()
    with source, sink:
        for sent, is_whole in (b"", False), (b"ab", False), (b"abcd", True):
            sink.sendall(sent)
            assert platforms.is_cached(source.fileno(), -1, 4) is is_whole
    assert platforms.is_cached(-1, 0, 4), "any other error is left to the read"


@pytest.mark.parametrize("lacking", ["system", "file system"])
def test_without_the_flag_a_mapping_tells(lacking, monkeypatch, tmp_path):
    """A hole that nobody has read is in no cache."""
    if lacking == "system":
        monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
        monkeypatch.setattr(platforms, "_preadv2", None)
    else:
        monkeypatch.setattr(os, "RWF_NOWAIT", 8, raising=False)
        monkeypatch.setattr(os, "preadv", Mock(side_effect=OSError(errno.EOPNOTSUPP, "not here")))
    with (tmp_path / "sparse").open("w+b") as file:
        os.pwrite(file.fileno(), b"x" * 10_000, written_at := (16 << 20) + 7)
        assert platforms.is_cached(file.fileno(), written_at, 10_000)
        assert not platforms.is_cached(file.fileno(), 7, 10_000)
        assert not platforms.is_cached(file.fileno(), 7, written_at)
        assert platforms.is_cached(file.fileno(), 0, 0)

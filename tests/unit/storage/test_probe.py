"""Asking the kernel whether bytes are in the page cache."""

import os
import socket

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

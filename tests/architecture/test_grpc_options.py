"""Every option that we give to gRPC is one that the installed release knows: others it ignores silently."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from grpc._cython import cygrpc

from tests.architecture import rules

ROOT = Path(__file__).parents[2]
LIBRARY = Path(cygrpc.__file__).read_bytes()
OPTION = re.compile(r"grpc\.[a-z0-9_.]+")


def options_in(source: str) -> Iterator[str]:
    """The names in pairs such as `("grpc.keepalive_time_ms", 1_000)`."""
    if not re.search(r"[\"']grpc\.", source):  # each worker would parse all sources while it collects
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Tuple) and len(node.elts) == 2 and isinstance(node.elts[0], ast.Constant):
            name = node.elts[0].value
            if isinstance(name, str) and OPTION.fullmatch(name):
                yield name


def options_given() -> dict[str, str]:
    """Each option of the client and the broker, and a file that gives it."""
    return {
        name: path.relative_to(ROOT).as_posix()
        for root in rules.SOURCE_ROOTS
        for path in sorted((ROOT / root).rglob("*.py"))
        for name in options_in(path.read_text(encoding="utf-8"))
    }


def is_known(option: str) -> bool:
    """Whether the compiled library holds that name as a string of its own, which ends with a zero byte."""
    return option.encode() + b"\0" in LIBRARY


@pytest.mark.parametrize("option", sorted(options_given()))
def test_grpc_knows_the_option(option: str) -> None:
    assert is_known(option), f"{options_given()[option]} gives {option}, which gRPC ignores"


def test_an_option_that_grpc_ignores_is_found() -> None:
    planted = 'OPTIONS = (("grpc.http2.min_recv_ping_interval_without_data_ms", 500),)'
    assert [is_known(option) for option in options_in(planted)] == [False]


def test_the_options_are_those_of_client_and_broker() -> None:
    """An empty list would be known as a whole."""
    assert {"grpc.use_local_subchannel_pool", "grpc.max_concurrent_streams"} <= set(options_given())

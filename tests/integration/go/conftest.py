"""The Go client against real brokers. Only `make go` runs these tests, so the others need no Go."""

import os

import pytest

pytestmark = pytest.mark.foreign


@pytest.fixture(autouse=True)
def _only_with_go():
    if not os.environ.get("GO_CHECK"):
        pytest.skip("`make go` runs it")

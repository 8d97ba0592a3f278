"""The brokers of our own tests are forked, with and without pytest-xdist."""

import os
import sys
from pathlib import Path

import pytest

from tests.support.forking.starts import SERVER

pytestmark = pytest.mark.everyday


@pytest.mark.skipif(sys.platform != "linux" or "NO_FORKS" in os.environ, reason="nothing is forked here")
def test_a_broker_is_a_fork_of_the_server(millpond_cluster):
    (broker,) = millpond_cluster._brokers
    assert SERVER.name in Path(f"/proc/{broker.pid}/cmdline").read_text()

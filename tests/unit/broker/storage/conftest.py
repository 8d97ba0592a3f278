"""A disk for each test. The code that this folder tests does the same on every version of Python."""

import pytest

from tests.sim.disk import SimFiles
from tests.support.builders.storage import disk

pytestmark = pytest.mark.portable


@pytest.fixture
def files() -> SimFiles:
    """An empty simulated disk."""
    return disk()

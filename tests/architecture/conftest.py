"""The tests of this folder share the syntax trees of the source."""

import gc

import pytest

from tests.architecture import rules


@pytest.fixture(scope="package", autouse=True)
def _shared_trees():
    gc.disable()  # it would search a million nodes of syntax trees again and again
    yield
    rules.module_at.cache_clear()
    gc.enable()

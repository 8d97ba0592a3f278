"""Another version of Python can change what the tests of this folder check."""

import pytest

pytestmark = pytest.mark.pythons

"""The code that this folder tests does the same on every version of Python."""

import pytest

pytestmark = pytest.mark.portable

"""Unit tests run on every supported version of Python, unless they are marked `portable`."""

import pytest

pytestmark = pytest.mark.pythons

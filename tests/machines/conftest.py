"""The manual's recipes for machines, under a real systemd: `make systemd`."""

import pytest

pytestmark = pytest.mark.foreign

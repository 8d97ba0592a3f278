"""The tests of this folder search through many simulated cases."""

import pytest

pytestmark = pytest.mark.simulations

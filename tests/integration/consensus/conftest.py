"""The tests of this folder subject real processes to faults."""

import pytest

pytestmark = pytest.mark.proofs

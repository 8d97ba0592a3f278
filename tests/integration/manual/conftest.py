"""The tests of this folder run the programs of the manual."""

import pytest

pytestmark = pytest.mark.proofs

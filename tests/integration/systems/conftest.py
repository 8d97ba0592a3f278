"""macOS and Windows, as far as they can be imitated here: `make systems`."""

import pytest

pytestmark = pytest.mark.foreign

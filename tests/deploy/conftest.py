"""Helm, Prometheus and proxies judge what `deploy/` has for them: `make deploy-check`."""

import pytest

pytestmark = pytest.mark.foreign

"""Helm, Prometheus and proxies judge what `deploy/` has for them: `make deploy-files`."""

import shutil
from collections.abc import Iterator

import pytest

from tests.deploy.control_plane import PROGRAMS, ControlPlane, control_plane

pytestmark = pytest.mark.foreign


@pytest.fixture(scope="session")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    if not all(map(shutil.which, PROGRAMS)):
        pytest.skip(f"needs {', '.join(PROGRAMS)}: make deploy-files")
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as made:
        yield made

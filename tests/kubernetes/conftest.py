"""The chart and the manual's recipes on a real kubelet: `make kubernetes`."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kubernetes.namespace import Namespace, own_namespace

pytestmark = pytest.mark.foreign


@pytest.fixture
def namespace(tmp_path: Path) -> Iterator[Namespace]:
    """A new namespace in the cluster of TEST_KUBECONFIG. KUBECONFIG is ignored: it may lead to production."""
    config = os.environ.get("TEST_KUBECONFIG")
    if not config:
        pytest.skip("needs a cluster in TEST_KUBECONFIG: make kubernetes")
    assert os.environ.get("TEST_LOAD_IMAGES"), "set TEST_LOAD_IMAGES too: see docs/internals/contributing.md"
    missing = [each for each in ("docker", "helm", "kubectl", "openssl") if not shutil.which(each)]
    assert not missing, f"needs {', '.join(missing)}"
    with own_namespace(Path(config).resolve(strict=True), tmp_path) as made:
        yield made

"""Keeps the tests that use the plugin's fixtures away from the real cluster.

pytest imports this module for every project, so it needs only pytest and the standard library.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Generator, Mapping
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import pytest

from millpond.testing._addresses import is_of_tests

if TYPE_CHECKING:
    from millpond.testing.cluster import LocalCluster

Variables: TypeAlias = Mapping[str, str | None]
"""Environment variables by name. None means unset."""

_CLUSTER: Final = "millpond_cluster"
_TENANT: Final = "millpond_tenant"
_TASKS: Final = "millpond_tasks"
_BOOTSTRAP: Final = "MILLPOND_BOOTSTRAP"
_NOWHERE: Final = "127.0.0.1:1"
"""The address for the subprocesses of a test that has no cluster."""
_SECURITY: Final = ("TOKEN", "TOKEN_FILE", "USER", "PASSWORD", "TLS", "CA", "CERTIFICATE", "KEY")
_CLUSTER_IN_URL: Final = r"(?<=^millpond://)[^/?]*|(?<=[?&])(tls|ca|certificate|key|token_file)=[^&]*&?"
"""The address, credentials and TLS options in a Celery URL. Without them, the variables apply."""


class ClusterEnvironment:
    """The pytest hooks that set the environment from a fixture's start to its end. As hooks, they also cover
    fixtures that override ours.
    """

    def __init__(self) -> None:
        self._held: list[Variables] = []
        """The variables of the running fixtures, the latest last."""

    @pytest.hookimpl(hookwrapper=True)  # `wrapper=True` needs pluggy 1.1
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, None]:
        """Undo what an earlier test has left, and check each `connect()` of this one."""
        if self._held and not is_of_tests(os.getenv(_BOOTSTRAP)):
            _update(self._held[-1])
        with pytest.MonkeyPatch.context() as patch:
            if _uses_fixture(item):
                patch.setattr(import_module("millpond.client"), "check_default", _check_default)
            yield

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, Any, None]:
        """Set the variables of our fixtures, and those that another fixture has cleared."""
        outcome = yield
        if outcome.excinfo is not None:
            return
        is_cluster = request.fixturename in (_CLUSTER, _TENANT)
        if is_cluster and hasattr(cluster := outcome.get_result(), "_variables"):
            self._hold(request, _variables_of(cluster))
        elif request.fixturename == _TASKS and not is_of_tests(os.getenv(_BOOTSTRAP)):
            self._hold(request, self._held[-1] if self._held else {_BOOTSTRAP: _NOWHERE})
        elif self._held and not os.getenv(_BOOTSTRAP):
            _update({_BOOTSTRAP: self._held[-1][_BOOTSTRAP]})

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        """Fail the test if a fixture has replaced the address, which its subprocesses would use."""
        address = os.getenv(_BOOTSTRAP)
        if self._held and _uses_fixture(item) and address != _NOWHERE and not is_of_tests(address):
            pytest.fail(
                f"a fixture has set {_BOOTSTRAP}={address}, which may be a real cluster. Load .env files"
                " without override=True, and pass the address of another cluster as an argument",
                pytrace=False,
            )

    def _hold(self, request: pytest.FixtureRequest, variables: Variables) -> None:
        originals = {name: os.getenv(name) for name in variables}

        def switch(values: Variables) -> None:
            _update(values)
            if request.fixturename != _TASKS:
                _close_shared_connections()

        def release() -> None:
            self._held.remove(variables)
            switch({name: it for name, it in originals.items() if os.getenv(name) == variables[name]})

        self._held.append(variables)
        request.addfinalizer(release)
        switch(variables)


def _uses_fixture(item: pytest.Item) -> bool:
    return not {_CLUSTER, _TENANT, _TASKS}.isdisjoint(getattr(item, "fixturenames", ()))


def _variables_of(cluster: LocalCluster) -> Variables:
    """Return the variables that lead clients to this cluster, and to no other."""
    unset = [f"MILLPOND_{source}{name}" for source in ("", "FROM_") for name in _SECURITY]
    celery_urls = {
        name: re.sub(_CLUSTER_IN_URL, "", url)
        for name, url in os.environ.items()
        if name.startswith("CELERY_") and url.startswith("millpond://")
    }
    own = cluster._variables()  # noqa: SLF001 - it is not for programs
    return {**dict.fromkeys([*unset, "MILLPOND_FROM"]), **celery_urls, **own}


def _check_default(address: str | None) -> None:
    """Raise InvalidConfig unless a test may connect to the address in its environment."""
    from millpond.errors import InvalidConfig  # noqa: PLC0415 - see above

    if not is_of_tests(address):
        reason = (
            f"this test could reach a real cluster. Request the fixture {_CLUSTER} first, or pass an address"
        )
        raise InvalidConfig(key=_BOOTSTRAP, reason=reason)
    if os.getenv("MILLPOND_USER") and os.getenv("MILLPOND_TOKEN_FILE"):
        reason = "the token in MILLPOND_TOKEN_FILE would take its place; unset that too, or pass user="
        raise InvalidConfig(key="MILLPOND_USER", reason=reason)


def _update(variables: Variables) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _close_shared_connections() -> None:
    """Make task apps, including Django's, and Celery read the environment again at their next use."""
    for app in list(getattr(sys.modules.get("millpond.tasks.app"), "apps", ())):
        if app.directory is None and "bootstrap" not in app.connect_options:
            app.close()
    if (celery := sys.modules.get("millpond.celery.session")) is not None:
        celery.disconnect()

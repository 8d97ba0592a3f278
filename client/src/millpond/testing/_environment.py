"""Points the environment at `millpond_cluster` while a test or a fixture uses that cluster.

pytest imports this module for every project, so it imports only pytest and the standard library.
"""

from __future__ import annotations

import os
import re
import sys
import warnings
from collections.abc import Generator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import pytest

if TYPE_CHECKING:
    from millpond.testing.cluster import LocalCluster

Variables: TypeAlias = Mapping[str, str | None]
"""Environment variables by name. None means unset."""

_FIXTURE: Final = "millpond_cluster"
_BOOTSTRAP: Final = "MILLPOND_BOOTSTRAP"
_USER: Final = "MILLPOND_USER"
_TOKEN_FILE: Final = "MILLPOND_TOKEN_FILE"  # noqa: S105 - the name of a variable
_SECURITY: Final = ("TOKEN", "TOKEN_FILE", "USER", "PASSWORD", "TLS", "CA", "CERTIFICATE", "KEY")
_CLUSTER_IN_URL: Final = r"(?<=^millpond://)[^/?]*|(?<=[?&])(tls|ca|certificate|key|token_file)=[^&]*&?"
"""The address, credentials and TLS options in a Celery URL. Without them, the variables apply."""
_getfixturevalue: Final = pytest.FixtureRequest.getfixturevalue
_setenv: Final = pytest.MonkeyPatch.setenv


class ClusterEnvironment:
    """The pytest hooks that switch between the inherited environment and that of a test cluster."""

    def __init__(self) -> None:
        self._inherited: dict[str, str] = {}
        self._set_by_fixtures: set[str] = set()
        """The names that fixtures with a wider scope than one test have added to the environment."""
        self._active: Variables = {}
        """The variables of the cluster in use. Empty outside its tests."""
        self._undo: dict[str, tuple[str | None, str | None]] = {}
        """For each active variable: the cluster's value, and the original that replaces it afterward."""
        self._users: dict[tuple[str, int], Variables] = {}
        """The running cluster fixtures and their dependents, by name and `id` of their value."""
        self._requests: set[pytest.FixtureRequest] = set()
        """The requests of the current test that have looked up one of the `_users`."""

    def pytest_collection_finish(self) -> None:
        """Variables that were set on import, for example from a `.env` file, count as inherited."""
        self._inherited = dict(os.environ)

    @pytest.hookimpl(hookwrapper=True)  # `wrapper=True` needs pluggy 1.1
    def pytest_runtest_protocol(self, nextitem: pytest.Item | None) -> Generator[None, object, None]:
        """Restore the environment after a test. Between two tests of a cluster, connections stay open."""
        yield
        self._requests.clear()
        self._switch(self._active if _FIXTURE in getattr(nextitem, "fixturenames", ()) else {})
        if not self._active:  # later tests inherit what this one has left, such as a `.env` file's variables
            added = os.environ.keys() - self._inherited.keys() - self._set_by_fixtures
            self._inherited |= {name: os.environ[name] for name in added}

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, Any, None]:
        """Track a cluster and its dependents. As a hook, this also covers fixtures that override ours."""
        after_teardown = ExitStack()
        request.addfinalizer(after_teardown.close)  # finalizers run in reverse order
        names_before = set(os.environ) if request.scope != "function" else None
        outcome = yield
        if outcome.excinfo is not None:
            return
        value = outcome.get_result()
        if names_before is not None:
            self._set_by_fixtures |= os.environ.keys() - names_before
        if is_cluster := request.fixturename == _FIXTURE and hasattr(value, "_variables"):
            self._patch_pytest(request.config)
            self._switch(_variables_of(value, self._inherited))
        if not (variables := self._active):
            return
        key = str(request.fixturename), id(value)
        if is_cluster or request in self._requests:
            self._users[key] = variables
        undo_address = self._undo[_BOOTSTRAP]
        if has_cleared_address := _BOOTSTRAP not in os.environ:
            # That is meant to keep tests from the inherited cluster, not to send them to the default port.
            _update({_BOOTSTRAP: variables[_BOOTSTRAP]})
            self._undo[_BOOTSTRAP] = variables[_BOOTSTRAP], None

        def before_teardown() -> None:
            """A fixture with a wide scope may be torn down after a test that does not use the cluster."""
            self._users.pop(key, None)
            after_teardown.callback(self._switch, {} if is_cluster else self._active)
            self._switch(variables)
            if has_cleared_address:
                self._undo[_BOOTSTRAP] = undo_address

        request.addfinalizer(before_teardown)

    def _patch_pytest(self, config: pytest.Config) -> None:
        """Wrap two methods for which pytest has no hook, until the end of the run."""

        def getfixturevalue(request: pytest.FixtureRequest, argname: str) -> Any:
            """Notice each use of a fixture that is already running."""
            __tracebackhide__ = True
            value = _getfixturevalue(request, argname)
            if variables := self._users.get((argname, id(value))):
                self._requests.add(request)
                if variables is not self._active:
                    self._switch(variables)
            return value

        def setenv(patch: pytest.MonkeyPatch, name: str, value: str, prepend: str | None = None) -> None:
            """Remove the cluster's token if a test sets a user, since clients prefer a token."""
            if name == _USER and os.getenv(_TOKEN_FILE, "") == self._active.get(_TOKEN_FILE):
                patch.delenv(_TOKEN_FILE)
            _setenv(patch, name, value, prepend)

        patch = pytest.MonkeyPatch()
        patch.setattr(pytest.FixtureRequest, "getfixturevalue", getfixturevalue)
        patch.setattr(pytest.MonkeyPatch, "setenv", setenv)
        config.add_cleanup(patch.undo)

    def _switch(self, variables: Variables) -> None:
        """Replace the active variables with these. Values that a test or fixture has set stay."""
        _update({name: original for name, (ours, original) in self._undo.items() if os.getenv(name) == ours})
        originals = {name: self._inherited.get(name) if name in os.environ else None for name in variables}
        chosen = {name for name in variables if os.getenv(name) not in (None, self._inherited.get(name))}
        wanted = {**variables, _TOKEN_FILE: None} if _USER in chosen else variables
        self._undo = {name: (wanted[name], originals[name]) for name in variables}
        _update({name: value for name, value in wanted.items() if name not in chosen})
        previous, self._active = self._active, variables
        if variables and not previous and os.environ[_BOOTSTRAP] != variables[_BOOTSTRAP]:
            _warn_of_other_cluster()
        # A dependent fixture may run a worker in a thread, which must not reconnect to the inherited cluster.
        has_dependents = any(name != _FIXTURE for name, _ in self._users)
        if variables != previous and (variables or not has_dependents):
            _close_shared_connections()


def _variables_of(cluster: LocalCluster, inherited: Mapping[str, str]) -> Variables:
    """Return the variables that lead clients to this cluster, and to no other."""
    unset = [f"MILLPOND_{source}{name}" for source in ("", "FROM_") for name in _SECURITY]
    celery_urls = {
        name: re.sub(_CLUSTER_IN_URL, "", url)
        for name, url in inherited.items()
        if name.startswith("CELERY_") and url.startswith("millpond://")
    }
    own = cluster._variables()  # noqa: SLF001 - it is not for programs
    return {**dict.fromkeys([*unset, "MILLPOND_FROM"]), **celery_urls, **own}


def _warn_of_other_cluster() -> None:
    """Warn, but never fail the test: it may use a second cluster on purpose."""
    with warnings.catch_warnings(action="always"):
        warnings.warn(
            f"a fixture has set {_BOOTSTRAP}={os.environ[_BOOTSTRAP]}, so millpond.connect() does not reach"
            f" {_FIXTURE}. If that fixture loads a .env file, make it depend on {_FIXTURE}",
            pytest.PytestWarning,
            stacklevel=1,
        )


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

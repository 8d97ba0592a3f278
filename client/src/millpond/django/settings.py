"""Reads and checks the setting MILLPOND."""

from __future__ import annotations

import re
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

_KEYS: Final = (
    "NAME",
    "BOOTSTRAP",
    "DIRECTORY",
    "TIMEOUT",
    "VALUE_BYTES_MAX",
    "OPTIONS",
    "OUTBOXES",
    "TEST_IN_MEMORY",
)
_COMMON_NAME: Final = re.compile(
    r"api|app|application|backend|base|conf|config|configuration|core|django|main|project|server|settings"
    r"|src|web|website|django_project|my_?(app|project|site)"
)
"""Matches the names that templates and tutorials give to the package of the settings."""


def _given() -> dict[str, Any]:
    given = getattr(settings, "MILLPOND", {})
    if not isinstance(given, dict):
        raise ImproperlyConfigured(f"the setting MILLPOND must be a dict, not {type(given).__name__}")
    for key in given.keys() - _KEYS:
        raise ImproperlyConfigured(f"the setting MILLPOND has no key {key!r}; it has {', '.join(_KEYS)}")
    return given


def project_package() -> str:
    """Return the top-level package of the settings, or "django" if they are not in a module."""
    return (getattr(settings, "SETTINGS_MODULE", None) or "django").partition(".")[0]


def app_arguments() -> dict[str, Any]:
    """Return the arguments of the project's `App`."""
    given = _given()
    found = {key.lower(): given[key] for key in given.keys() - {"OPTIONS", "OUTBOXES", "TEST_IN_MEMORY"}}
    return {"name": re.sub(r"[^A-Za-z0-9_-]", "-", project_package()), **given.get("OPTIONS", {}), **found}


def check_name() -> None:
    """Raise ImproperlyConfigured if the app would be named after a package that many projects have."""
    if not _given().keys() & {"NAME", "DIRECTORY"} and _COMMON_NAME.fullmatch(
        name := app_arguments()["name"]
    ):
        raise ImproperlyConfigured(
            f"The app for tasks would be called {name!r}, after the package of the settings, so another"
            f' project on the cluster could run its jobs. Set MILLPOND = {{"NAME": "…"}} to a unique name,'
            f' or to "{name}" to keep the jobs that exist.'
        )


def tests_in_memory() -> bool:
    """Whether jobs stay in memory during Django's tests."""
    return bool(_given().get("TEST_IN_MEMORY", True))


def outbox_aliases() -> list[str]:
    """Return the databases that have an outbox: by default the default one, if the project has that, and the
    one that a request commits last.
    """
    has_default = connections.settings[DEFAULT_DB_ALIAS]["ENGINE"] != "django.db.backends.dummy"
    of_requests = [alias for alias, database in connections.settings.items() if database["ATOMIC_REQUESTS"]]
    aliases = _given().get("OUTBOXES", [*dict.fromkeys([DEFAULT_DB_ALIAS] * has_default + of_requests[-1:])])
    if not (isinstance(aliases, list | tuple) and all(alias in connections.settings for alias in aliases)):
        raise ImproperlyConfigured(f"OUTBOXES of MILLPOND must list aliases of DATABASES, not {aliases!r}")
    return list(aliases)

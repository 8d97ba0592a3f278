"""Creates the project's `app`, and equips any `App` for running jobs in a Django project."""

from __future__ import annotations

import sys
from functools import partial
from typing import Final
from weakref import WeakSet

import django
from django.apps import apps as django_apps
from django.conf import settings
from django.utils.module_loading import autodiscover_modules, import_string

from millpond.django._tests import watch_tests
from millpond.django.connections import fresh_connections, fresh_connections_of_step
from millpond.django.outbox import DjangoOutbox
from millpond.django.settings import app_arguments, outbox_aliases
from millpond.tasks import App
from millpond.tasks._including import import_all
from millpond.tasks.app import apps

_attached: Final[WeakSet[App]] = WeakSet()


def attach(app: App) -> App:
    """Give an app fresh connections, Django's outboxes, and Django in the processes of its pool."""
    if app not in _attached:
        outboxes = [DjangoOutbox(app, alias) for alias in outbox_aliases()]
        _attached.add(app)
        app.outboxes += outboxes
        app.arounds.insert(0, partial(fresh_connections, app))
        app._step_hooks.append(partial(fresh_connections_of_step, app))  # noqa: SLF001 - for adapters
        app.initializers.append(discover)
    return app


def discover() -> list[App]:
    """Import the `tasks` module of every installed Django app.

    Calls `django.setup()` first if necessary.

    Returns:
        The millpond apps that a worker should run: all that have tasks, or the project's `app` if none do.
    """
    if not django_apps.ready:
        django.setup()
    autodiscover_modules("tasks")
    for backend in getattr(settings, "TASKS", {}).values():
        # Importing millpond's backend installs the finder for tasks in other modules.
        import_string(backend["BACKEND"])
    if registry := sys.modules.get("millpond.django._registry"):  # not imported here: it needs `django.tasks`
        registry.register_all()
    for each in list(apps):
        import_all(each._include)  # noqa: SLF001 - for adapters
    found = [attach(each) for each in apps if each.tasks or each.finders]
    return sorted(found, key=lambda each: each.name) or [app]


watch_tests()  # the project may lack "millpond.django" in INSTALLED_APPS
app: Final = attach(App(**app_arguments()))
"""The project's `millpond.tasks.App`, configured by the `MILLPOND` setting."""
app._timezone = settings.TIME_ZONE or "UTC"  # noqa: SLF001 - for adapters

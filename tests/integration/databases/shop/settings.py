"""The settings. The environment says where PostgreSQL and the cluster are."""

import django

FRAMEWORK = "django_tasks" if django.VERSION < (6,) else "django.tasks"
SECRET_KEY = "test"
INSTALLED_APPS = ["millpond.django", "tests.integration.databases.shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    alias: {"ENGINE": "django.db.backends.postgresql", "NAME": name, "CONN_MAX_AGE": None}
    for alias, name in {"default": "postgres", "other": "other", "without_outbox": "other"}.items()
}
MILLPOND = {"NAME": "shop", "TIMEOUT": 90, "OUTBOXES": ["default", "other"]}
BACKEND = {"BACKEND": "millpond.django.Backend", "QUEUES": ["default", "mail"]}
TASKS = {
    "default": BACKEND,
    "judge": BACKEND | {"BACKEND": f"{FRAMEWORK}.backends.immediate.ImmediateBackend"},
    "patient": BACKEND | {"OPTIONS": {"retries": [0, 0]}},
    "after_commit": BACKEND | {"OPTIONS": {"after_commit": True}},
    "outbox": BACKEND | {"OPTIONS": {"outbox": "default"}},
}

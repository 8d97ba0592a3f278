"""What Django needs to know about this app."""

from django.apps import AppConfig


class MillpondConfig(AppConfig):
    """The app "millpond.django", which has the outbox and the command `millpond_work`."""

    name = "millpond.django"
    label = "millpond"
    default_auto_field = "django.db.models.BigAutoField"

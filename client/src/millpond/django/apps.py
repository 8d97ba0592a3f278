"""What Django needs to know about this app."""

from django.apps import AppConfig
from django.core import checks

from millpond.django.settings import check_name


class MillpondConfig(AppConfig):
    """The app "millpond.django", which has the outbox and the command `millpond_work`."""

    name = "millpond.django"
    label = "millpond"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        checks.register(check_name)

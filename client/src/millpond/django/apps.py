"""What Django needs to know about this app."""

from django.apps import AppConfig
from django.conf import settings


class MillpondConfig(AppConfig):
    """The app "millpond.django", which has the outbox and the command `millpond_work`."""

    name = "millpond.django"
    label = "millpond"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        from millpond.django._commit_order import watch_atomic_blocks  # noqa: PLC0415 - it imports the SDK
        from millpond.django._tests import watch_tests  # noqa: PLC0415 - as above

        watch_tests()
        if len(settings.DATABASES) > 1:
            watch_atomic_blocks()

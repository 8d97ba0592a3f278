"""The table of the outbox."""

from __future__ import annotations

from django.db import models


class OutboxRow(models.Model):
    """A job that its transaction has stored, and that no worker has sent yet."""

    app: models.CharField[str, str] = models.CharField(max_length=100)
    job_id: models.CharField[str, str] = models.CharField(max_length=200)
    job: models.BinaryField[bytes, bytes] = models.BinaryField()
    due_ms: models.BigIntegerField[int, int] = models.BigIntegerField(default=0)
    failures: models.IntegerField[int, int] = models.IntegerField(default=0)
    error: models.TextField[str, str] = models.TextField(default="")

    class Meta:
        """The same names as with SQLAlchemy."""

        db_table = "millpond_outbox"
        indexes = [models.Index(fields=["app", "due_ms", "id"], name="millpond_outbox_due")]  # noqa: RUF012 - Django's form
        default_permissions = ()

    def __str__(self) -> str:
        return f"job {self.job_id} of {self.app}"

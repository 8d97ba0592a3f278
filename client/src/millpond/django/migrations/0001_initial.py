"""Creates the table of the outbox."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first migration."""

    initial = True
    operations = (
        migrations.CreateModel(
            "OutboxRow",
            [
                ("id", models.BigAutoField("ID", auto_created=True, primary_key=True, serialize=False)),
                ("app", models.CharField(max_length=100)),
                ("job_id", models.CharField(max_length=200)),
                ("job", models.BinaryField()),
                ("due_ms", models.BigIntegerField(default=0)),
                ("failures", models.IntegerField(default=0)),
                ("error", models.TextField(default="")),
            ],
            options={
                "db_table": "millpond_outbox",
                "default_permissions": (),
                "indexes": [models.Index(fields=["app", "due_ms", "id"], name="millpond_outbox_due")],
            },
        ),
    )

"""Creates the table of photos."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first migration."""

    initial = True
    operations = (
        migrations.CreateModel(
            "Photo",
            [
                ("id", models.BigAutoField("ID", auto_created=True, primary_key=True, serialize=False)),
                ("owner", models.EmailField(max_length=254)),
                ("original", models.FileField(upload_to="originals")),
                ("thumbnail", models.FileField(blank=True, upload_to="thumbnails")),
            ],
        ),
    )

"""What the site stores."""

from django.db import models


class Photo(models.Model):
    """An uploaded picture. `thumbnail` is empty until a worker has made it."""

    owner = models.EmailField()
    original = models.FileField(upload_to="originals")
    thumbnail = models.FileField(upload_to="thumbnails", blank=True)

"""A table in which jobs note that they have run."""

from django.db import models


class Note(models.Model):
    text = models.TextField()


def notes():
    return sorted(Note.objects.values_list("text", flat=True))

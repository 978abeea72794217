"""The tables in PostgreSQL."""

from django.db import models


class Document(models.Model):
    file = models.FileField()
    # Null until the worker has read the file.
    words = models.IntegerField(null=True)

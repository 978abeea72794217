"""The tasks of the Celery worker."""

from celery import Celery
from django.apps import apps
from django.db import OperationalError

app = Celery("documents")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(autoretry_for=[OperationalError], retry_backoff=True, max_retries=None)
def count_words(document_id):
    # The worker imports this module before Django has loaded the models.
    document = apps.get_model("documents.Document").objects.get(id=document_id)
    with document.file.open() as file:
        document.words = len(file.read().split())
    document.save()

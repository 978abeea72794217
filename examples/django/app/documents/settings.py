"""The settings of Django and Celery."""

import os
from pathlib import Path

SECRET_KEY = Path("/run/secrets/secret_key").read_text().strip()
# The health check uses "localhost".
ALLOWED_HOSTS = ["localhost", *os.environ["ALLOWED_HOSTS"].split(",")]
INSTALLED_APPS = ["documents"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
ROOT_URLCONF = "documents.urls"
TIME_ZONE = "UTC"
MEDIA_ROOT = "/srv/media"
MEDIA_URL = "/media/"

DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "db",
        "NAME": "postgres",
        "USER": "postgres",
        "PASSWORD": Path("/run/secrets/db_password").read_text().strip(),
    }
}

CELERY_BROKER_URL = "amqp://guest:guest@rabbitmq"
# A request only succeeds once RabbitMQ has stored its messages, and an interrupted task runs again.
CELERY_BROKER_TRANSPORT_OPTIONS = {"confirm_publish": True}
CELERY_TASK_ACKS_LATE = True

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"]},
}

FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y \
        --no-install-recommends celery curl gunicorn python3-django python3-psycopg2 \
    && rm -rf /var/lib/apt/lists/*
RUN install -d -o www-data -g www-data /srv/media
ENV PYTHONUNBUFFERED=1 PYTHONPATH=/app DJANGO_SETTINGS_MODULE=documents.settings
WORKDIR /app
COPY documents documents
USER www-data
EXPOSE 8000
CMD ["gunicorn", "--bind", ":8000", "--workers", "2", "documents.wsgi"]

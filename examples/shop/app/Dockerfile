FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends curl gunicorn python3-psycopg2 python3-redis \
    && rm -rf /var/lib/apt/lists/*
ENV PYTHONUNBUFFERED=1
WORKDIR /app
COPY *.py ./
USER www-data
EXPOSE 8000
CMD ["gunicorn", "--bind", ":8000", "--workers", "2", "api:application"]

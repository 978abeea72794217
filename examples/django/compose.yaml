name: django

x-health: &health { interval: 30s, start_period: 2m, start_interval: 2s }

# The site, the worker and the migration run different commands in the same image.
x-app: &app
  image: django-app
  environment:
    ALLOWED_HOSTS: ${ALLOWED_HOSTS:-*}
  secrets: [db_password, secret_key]

services:
  nginx:
    build: nginx
    restart: unless-stopped
    ports: ["8080:80"]
    volumes:
      - ./nginx/nginx.conf:/etc/nginx/nginx.conf:ro
      - media:/srv/media:ro
    depends_on:
      web: { condition: service_healthy }
    healthcheck:
      <<: *health
      test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/80"]

  web:
    <<: *app
    build: app
    restart: unless-stopped
    volumes: ["media:/srv/media"]
    depends_on: &migrated
      migrate: { condition: service_completed_successfully }
      rabbitmq: { condition: service_healthy }
    healthcheck:
      <<: *health
      test: [CMD, curl, --fail, --silent, "http://localhost:8000/"]

  worker:
    <<: *app
    command: celery --app documents.tasks worker --concurrency 2 --loglevel info
    restart: unless-stopped
    volumes: ["media:/srv/media"]
    depends_on: *migrated

  migrate:
    <<: *app
    # The loop waits until the database accepts connections.
    command: sh -c "until django-admin showmigrations; do sleep 2; done; django-admin migrate"
    depends_on:
      db: { condition: service_healthy }

  db:
    build: db
    restart: unless-stopped
    secrets: [db_password]
    volumes: ["db:/var/lib/postgresql"]
    healthcheck:
      <<: *health
      test: [CMD, pg_isready, --host, 127.0.0.1]

  rabbitmq:
    build: rabbitmq
    restart: unless-stopped
    volumes: ["rabbitmq:/var/lib/rabbitmq"]
    healthcheck:
      <<: *health
      test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/5672"]

secrets:
  db_password: { file: password.txt }
  secret_key: { file: secret-key.txt }

volumes:
  db:
  media:
  rabbitmq:

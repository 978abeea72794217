# The shop on three nodes, any one of which may fail. It has no Redis, which would be on one node only.
name: shop

include: [../postgresql-ha/compose.yaml]

x-health: &health { interval: 10s, start_period: 1m, start_interval: 500ms }

# The API, the worker and the migration run different commands in the same image.
x-app: &app
  image: shop-app
  environment: &environment
    # With `read-write`, the client does not use a standby that is just becoming the primary.
    DATABASE_URL: postgresql://app@db/app?target_session_attrs=read-write
  secrets: [db_password]

services:
  web:
    build: web
    deploy: { replicas: 2 }
    ports: ["8080:80"]
    networks: [front]
    depends_on:
      api: { condition: service_healthy }
    healthcheck:
      <<: *health
      test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/80"]

  api:
    <<: *app
    build: app
    deploy: { replicas: 2 }
    environment:
      <<: *environment
      SHOP_NAME: ${SHOP_NAME:-Corner shop}
    networks: [front, default]
    depends_on: &migrated
      migrate: { condition: service_completed_successfully }
    healthcheck:
      <<: *health
      test: [CMD, curl, --fail, --silent, "http://127.0.0.1:8000/health"]

  worker:
    <<: *app
    command: [python3, worker.py]
    depends_on: *migrated

  migrate:
    <<: *app
    command: [python3, migrate.py]
    depends_on:
      db: { condition: service_healthy }

networks:
  front:

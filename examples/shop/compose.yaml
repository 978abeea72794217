name: shop

x-health: &health { interval: 10s, start_period: 1m, start_interval: 500ms }

# The API, the worker and the migration run different commands in the same image.
x-app: &app
  image: shop-app
  environment: &environment
    DATABASE_URL: postgresql://postgres@db/postgres
    REDIS_URL: redis://redis
  secrets: [db_password]
  networks: [back]

services:
  web:
    build: web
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
    environment:
      <<: *environment
      SHOP_NAME: ${SHOP_NAME:-Corner shop}
    networks: [front, back]
    depends_on: &migrated
      migrate: { condition: service_completed_successfully }
      redis: { condition: service_healthy }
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

  db:
    build: db
    secrets: [db_password]
    volumes: ["db:/var/lib/postgresql"]
    networks: [back]
    healthcheck:
      <<: *health
      test: [CMD, pg_isready, --host, 127.0.0.1]

  redis:
    build: redis
    volumes: ["redis:/var/lib/redis"]
    networks: [back]
    healthcheck:
      <<: *health
      test: [CMD, redis-cli, -e, ping]

networks:
  front:
  back: { internal: true }

secrets:
  db_password: { file: password.txt }

volumes:
  db:
  redis:

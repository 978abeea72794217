services:
  db:
    build: .
    secrets: [db_password]
    volumes: ["data:/var/lib/postgresql"]
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1]
      interval: 10s
      start_period: 1m
      start_interval: 500ms

secrets:
  db_password: { file: password.txt }

volumes:
  data:

name: wordpress

x-health: &health { interval: 30s, start_period: 2m, start_interval: 2s }

# The site and its scheduled tasks use the same image, database and files.
x-wordpress: &wordpress
  image: wordpress-site
  restart: unless-stopped
  environment:
    SITE_URL: ${SITE_URL:-http://localhost:8080}
  secrets: [db_password]
  volumes: ["content:/var/lib/wordpress/wp-content"]
  depends_on:
    db: { condition: service_healthy }

services:
  wordpress:
    <<: *wordpress
    build: wordpress
    ports: ["8080:80"]
    healthcheck:
      <<: *health
      test: [CMD, curl, --fail, --silent, --output, /dev/null, "http://127.0.0.1/wp-login.php"]

  cron:
    <<: *wordpress
    command: [sh, -c, "while sleep 60; do php wp-cron.php; done"]
    user: www-data
    init: true
    stop_signal: SIGTERM

  db:
    build: db
    restart: unless-stopped
    secrets: [db_password]
    volumes: ["db:/var/lib/mysql"]
    healthcheck:
      <<: *health
      test: [CMD, mariadb-admin, ping]

secrets:
  db_password: { file: password.txt }

volumes:
  content:
  db:

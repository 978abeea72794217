# PostgreSQL on three nodes. The name `db` always leads to the primary.

x-one-per-node: &one-per-node
  replicas: 3
  placement: { max_replicas_per_node: 1 }

# A replica is healthy once it has joined the others, so an update waits for that. The start period
# is long, because a new replica first copies the whole database.
x-health: &health { interval: 10s, retries: 6, start_period: 48h, start_interval: 1s }

services:
  db:
    build: db
    hostname: db-{{.Task.Slot}}
    deploy: *one-per-node
    depends_on:
      db-etcd: { condition: service_healthy }
    environment:
      # How far back you can recover to a point in time. The limit that is reached first counts.
      ARCHIVE_DAYS: ${DB_ARCHIVE_DAYS:-7}
      ARCHIVE_MB: ${DB_ARCHIVE_MB:-5000}
    secrets: [db_password, db_admin_password]
    volumes: ["db-data:/var/lib/postgresql", "db-archive:/archive"]
    networks: [default, db-etcd]
    x-ready: { path: /primary, port: 8008 }
    healthcheck:
      <<: *health
      test: [CMD, check-health]
    # PostgreSQL runs in the background, so an init process must collect its exit status.
    init: true
    shm_size: 256m
    stop_grace_period: 1m

  # The replicas of `db` use etcd to agree on the primary.
  db-etcd:
    build: etcd
    hostname: db-etcd-{{.Task.Slot}}
    deploy: *one-per-node
    volumes: ["db-etcd:/var/lib/etcd"]
    networks: [db-etcd]
    healthcheck:
      <<: *health
      test: [CMD, check-health]
    # etcd stops after 7 s. It hands over at once, but then waits for clients that never disconnect.
    stop_grace_period: 9s

networks:
  # etcd asks for no password, so only `db` may reach it.
  db-etcd: { internal: true }

secrets:
  db_password: { file: password.txt }
  db_admin_password: { file: admin-password.txt }

volumes:
  db-data:
    x-per-replica: true
  # With `live`, a restore of db-data leaves the archive alone.
  db-archive:
    x-per-replica: true
    x-backup: { schedule: "0 * * * *", live: true, keep: { hourly: 24, daily: 14 } }
  # The replicas of `db` fill an empty etcd again.
  db-etcd:
    x-per-replica: true
    x-backup: false

# Patroni runs PostgreSQL, and decides which replica is the primary. bin/start adds the names and passwords.
scope: db
log: { level: WARNING }
watchdog: { mode: "off" }

# Do not change this to `etcd3`. With it, an old primary of Patroni 3.0.2 can take its role back after a
# network partition, and the writes since the failover are lost.
etcd:
  hosts: [db-etcd-1:2379, db-etcd-2:2379, db-etcd-3:2379]

restapi:
  listen: 0.0.0.0:8008

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data
  pgpass: /dev/shm/pgpass
  use_unix_socket: true
  pg_hba:
    - local all all peer
    - local replication all peer
    - host all all all scram-sha-256
    - host replication all all scram-sha-256
  # An old primary drops the transactions that it has not acknowledged, and becomes a standby.
  use_pg_rewind: true
  remove_data_directory_on_rewind_failure: true
  basebackup: { checkpoint: fast }
  recovery_conf:
    restore_command: restore-wal %f %p
  # Add your own settings here, and run `skep up`.
  parameters:
    unix_socket_directories: /var/run/postgresql
    # Each replica keeps its own archive of the write-ahead log (WAL).
    archive_mode: always
    archive_command: archive-wal %f
    archive_timeout: 1min
    # How soon the replicas give up a broken connection, and try again.
    wal_sender_timeout: 10s
    wal_receiver_timeout: 10s
    wal_retrieve_retry_interval: 1s

# This part is only read when the database is created. Change `dcs` later with `patronictl edit-config`.
bootstrap:
  initdb: [data-checksums, { wal-segsize: "4" }]
  post_bootstrap: create-database
  dcs:
    # A standby takes over when the primary has been silent for `ttl` seconds.
    ttl: 15
    loop_wait: 1
    retry_timeout: 5
    primary_start_timeout: 10
    # A commit waits for both standbys, or for one if the other is away. Only these may take over.
    synchronous_mode: true
    synchronous_mode_strict: true
    synchronous_node_count: 2
    # That makes a limit for their lag unnecessary. After a restore, it would keep all replicas from taking over.
    maximum_lag_on_failover: 1000000000000000
    # Without etcd, the primary goes on as long as it reaches both standbys.
    failsafe_mode: true
    postgresql:
      # A standby that is away cannot fill the primary's disk. If it misses more than this, it makes a new copy.
      use_slots: false
      parameters: { wal_keep_size: 1GB }

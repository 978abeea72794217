services:
  db:
    image: postgres
    entrypoint: [docker-entrypoint.sh]
    cap_add: [net_admin]
    dns: 10.0.0.1
    extra_hosts: {a: 10.0.0.2}
    ulimits: {nofile: {soft: 10, hard: 20}, nproc: 5}
    sysctls: [net.core.somaxconn=9]
    stop_grace_period: 1m
    memswap_limit: 128M
    labels: {a: 1, b: true, c: 010, d: "010", e: "yes", f: 1e3, g: "~"}
    volumes: [shared:/v]
    deploy: {mode: global-job, restart_policy: {condition: none}, resources: {limits: {memory: 64M}}}
  job:
    image: busybox
    networks: [host]
volumes:
  shared:
    driver: csi
    x-cluster-spec: {group: g, access_mode: {scope: single, sharing: none, mount_volume: {fs_type: ext4}}, capacity_range: {required_bytes: 1G}}

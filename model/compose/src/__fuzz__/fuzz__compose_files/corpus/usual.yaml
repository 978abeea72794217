version: "3.9"
name: shop
x-common: &common
  restart: on-failure:3
  logging: {driver: local, options: {max-size: 1m}}
services:
  web:
    <<: *common
    image: nginx:${TAG:-latest}
    command: nginx -g "daemon off;"
    ports: ["8080-8081:80-81/udp", "127.0.0.1:443:443", {target: 53, published: 53, protocol: udp, mode: host}]
    environment: [A=1, B]
    networks: {front: {aliases: [www]}, default: }
    volumes: [data:/data:ro, /srv:/srv, {type: tmpfs, target: /t, tmpfs: {size: 1m}}]
    healthcheck: {test: [CMD, "true"], interval: 1m30s, retries: 3}
    configs: [{source: settings, target: /etc/s, mode: 0440}]
    secrets: [key]
    deploy:
      replicas: 2
      update_config: {parallelism: 1, delay: 10s, order: start-first}
      placement: {constraints: [node.role == worker], preferences: [{spread: node.labels.zone}]}
      resources: {limits: {cpus: "0.5", memory: 64M}, reservations: {generic_resources: [{discrete_resource_spec: {kind: gpu, value: 1}}]}}
networks:
  front: {driver: overlay, ipam: {config: [{subnet: 10.9.0.0/24}]}}
volumes:
  data: {driver: local, labels: [a=b]}
configs:
  settings: {content: "a $$b"}
secrets:
  key: {external: true, name: key-1}

services:
  sshd:
    build: .
    ports: ["2222:22"]
    configs:
      - { source: authorized_keys, target: /etc/ssh/authorized_keys }
    volumes: ["host-keys:/etc/ssh/keys", "home:/home"]

configs:
  authorized_keys: { file: authorized_keys }

volumes:
  host-keys:
  home:

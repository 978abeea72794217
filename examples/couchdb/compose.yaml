services:
  db:
    build: .
    ports: ["5984:5984"]
    secrets: [admin_password]
    volumes: ["data:/var/lib/couchdb"]
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://127.0.0.1:5984/_up"]
      interval: 10s
      start_period: 1m
      start_interval: 500ms

secrets:
  admin_password: { file: password.txt }

volumes:
  data:

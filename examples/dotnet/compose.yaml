services:
  web:
    build: .
    hostname: "web-{{.Task.Slot}}"
    ports: ["8000:8000"]
    deploy: { replicas: 2 }

name: shop
services:
  web:
    image: skep/whoami
    x-routes: [shop.localhost:8000]
    deploy: { replicas: 3 }
  notes:
    image: skep/whoami
    command: notes /data/notes.txt
    volumes: ["notes:/data"]
    x-routes: [shop.localhost/notes:8000]
    x-exclusive: true
volumes:
  notes:
    x-standby: { every: 5s, failover: { max-loss: 5m } }

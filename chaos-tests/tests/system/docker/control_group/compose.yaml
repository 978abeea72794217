# The shop of the control group. Docker Compose ignores the constraints.
name: shop

services:
  web:
    image: shop
    command: [python3, /shop/web.py]
    restart: always
    stop_signal: SIGINT
    ports: ["8080:8000"]
    depends_on:
      db: { condition: service_healthy }
    deploy: { placement: { constraints: [node.hostname==n1] } }

  db:
    image: shop
    command: [sh, /shop/start-db]
    user: postgres
    restart: always
    stop_signal: SIGINT
    volumes: ["db:/var/lib/postgresql"]
    healthcheck:
      # Until the time in the file "sick-until", the check fails although the database works.
      test: >-
        test $$(date +%s) -ge $$(cat /var/lib/postgresql/sick-until) &&
        /usr/lib/postgresql/15/bin/pg_isready --host 127.0.0.1
      interval: 2s
      timeout: 2s
      retries: 5
    deploy: { placement: { constraints: [node.labels.db==true] } }

volumes:
  db:

services:
  web:
    build: .
    ports: ["3000:3000"]
    x-routes:
      # A visitor gets a page and its scripts from the same replica, also while a release replaces them.
      - { host: nextjs.localhost, port: 3000, sticky: true }
    deploy: { replicas: 2 }

services:
  cache:
    build: .
    ports: ["3142:3142"]
    volumes: ["packages:/var/cache/apt-cacher-ng"]

volumes:
  packages:

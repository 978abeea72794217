# What the shop adds on three nodes, as docs/guide/data.md recommends.
services:
  db:
    x-exclusive: true
volumes:
  db:
    x-standby: { every: 1m, failover: { max-loss: 5m } }

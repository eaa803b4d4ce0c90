# Three nodes on one host. Rust clients must reach each node by its name, so they run in this network.
# Redis and HTTP clients need only one node. The image's health check asks /ready.
name: synod

x-node: &node
  build:
    context: ../..
    dockerfile: docs/deploy/Containerfile
  command: >-
    start --listen=0.0.0.0:7001 --data=/var/lib/synod --join=db1:7001,db2:7001,db3:7001
    --certs=/etc/synod --users=/etc/synod/users.toml
  # A removed node exits with 0, and stays down. The limit ends the restarts of a wrong command line.
  restart: on-failure:10
  # A node refuses writes before it reaches this limit, which holds 256 MiB of data. Without one, each
  # node would plan with the memory of the whole host.
  mem_limit: 512m
  stop_grace_period: 30s
  ulimits:
    nofile: 65536

services:
  db1:
    <<: *node
    volumes: ["db1:/var/lib/synod", "${SYNOD_CERTS:?}:/etc/synod:ro"]
    ports: ["127.0.0.1:6379:6379", "127.0.0.1:8080:8080"]
  db2:
    <<: *node
    volumes: ["db2:/var/lib/synod", "${SYNOD_CERTS:?}:/etc/synod:ro"]
    ports: ["127.0.0.1:6380:6379", "127.0.0.1:8081:8080"]
  db3:
    <<: *node
    volumes: ["db3:/var/lib/synod", "${SYNOD_CERTS:?}:/etc/synod:ro"]
    ports: ["127.0.0.1:6381:6379", "127.0.0.1:8082:8080"]

volumes:
  db1:
  db2:
  db3:

# Three nodes on one host. Clients must reach each node by its name, so they run in this network.
name: synod

x-node: &node
  build:
    context: ../..
    dockerfile: docs/deploy/Containerfile
  command: start --listen=0.0.0.0:7001 --data=/var/lib/synod --join=db1:7001,db2:7001,db3:7001
  # A removed node exits with 0, and stays down. The limit ends the restarts of a wrong command line.
  restart: on-failure:10
  stop_grace_period: 30s
  ulimits:
    nofile: 65536

services:
  db1:
    <<: *node
    volumes: ["db1:/var/lib/synod"]
  db2:
    <<: *node
    volumes: ["db2:/var/lib/synod"]
  db3:
    <<: *node
    volumes: ["db3:/var/lib/synod"]

volumes:
  db1:
  db2:
  db3:

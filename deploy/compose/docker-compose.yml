# Three nodes as containers.
#   CGO_ENABLED=0 go build -trimpath -o deploy/compose/posthouse ./cmd/posthouse
#   docker-compose -f deploy/compose/docker-compose.yml up --build -d
#   posthouse cluster status
# Ports are published on 127.0.0.1 only: 5672, 5673, 5674 for AMQP, 8672, 8673, 8674 for the API.
version: "3.4"

x-node: &node
  build: .
  image: ${POSTHOUSE_IMAGE:-posthouse:local}
  restart: on-failure
  stop_grace_period: 30s  # enough for amqp.drain and the messages in flight

x-environment: &environment
  POSTHOUSE_CLUSTER_ID: compose
  POSTHOUSE_CLUSTER_NODES: "name=a,raft=a:7100,router=a:7101;name=b,raft=b:7100,router=b:7101;name=c,raft=c:7100,router=c:7101"

services:
  a:
    <<: *node
    environment: {<<: *environment, POSTHOUSE_NODE: a}
    ports: ["127.0.0.1:${AMQP_A:-5672}:5672", "127.0.0.1:${API_A:-8672}:8672"]
    volumes: ["a:/data"]
  b:
    <<: *node
    environment: {<<: *environment, POSTHOUSE_NODE: b}
    ports: ["127.0.0.1:${AMQP_B:-5673}:5672", "127.0.0.1:${API_B:-8673}:8672"]
    volumes: ["b:/data"]
  c:
    <<: *node
    environment: {<<: *environment, POSTHOUSE_NODE: c}
    ports: ["127.0.0.1:${AMQP_C:-5674}:5672", "127.0.0.1:${API_C:-8674}:8672"]
    volumes: ["c:/data"]

volumes:
  a:
  b:
  c:

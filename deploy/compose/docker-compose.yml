# Three nodes with TLS and logins. Start them with ./up, which creates the image, the directory "cluster" and the file .env.
# After that, the usual Compose commands work in this directory.

x-node: &node
  image: ${IMAGE:-posthouse:local}
  restart: unless-stopped
  stop_grace_period: 30s  # enough for amqp.drain and the messages in flight
  user: "65532:65532"
  group_add: ["${KEY_GROUP:?run ./up first}"]  # the group that may read the node's key
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    # Announce no failover addresses. Qpid JMS would switch to the names a, b and c, which do not resolve on the host.
    POSTHOUSE_AMQP_ADVERTISE: ""
  mem_limit: ${MEMORY:-1280m}
  healthcheck:
    test: [CMD, posthouse, health, --ready]
    interval: 5s
    timeout: 5s
    start_period: 60s

services:
  a:
    <<: *node
    ports: ["127.0.0.1:${AMQP_A:-5671}:5671", "127.0.0.1:${API_A:-8672}:8672"]
    volumes: ["data-a:/var/lib/posthouse", "./cluster/a:/etc/posthouse:ro,z"]
  b:
    <<: *node
    ports: ["127.0.0.1:${AMQP_B:-5681}:5671", "127.0.0.1:${API_B:-8682}:8672"]
    volumes: ["data-b:/var/lib/posthouse", "./cluster/b:/etc/posthouse:ro,z"]
  c:
    <<: *node
    ports: ["127.0.0.1:${AMQP_C:-5691}:5671", "127.0.0.1:${API_C:-8692}:8672"]
    volumes: ["data-c:/var/lib/posthouse", "./cluster/c:/etc/posthouse:ro,z"]

volumes:  # Compose would take a name of one letter for a Windows drive
  data-a:
  data-b:
  data-c:

# A cluster of three nodes and an agent on one machine. Works with `docker compose`, and docker-compose 1.29.
#
#   docker compose -f cluster/docker-compose.yml up --build     (the first run compiles Roster, which takes a while)
#
# Clients on this machine connect to 127.0.0.1:7400, 7401 and 7402 (change them with ROSTER_N1_PORT … ROSTER_N3_PORT).
# Containers on the same network connect to n1:7400, n2:7400 and n3:7400. Nothing is encrypted or authenticated, so
# publish the ports beyond this machine only on a trusted network. docker-compose.tls.yml secures it.
#
# Programs for other systems use their usual ports: etcd 2379 on a node, and Consul 8500, DNS 8600, Redis 6379 and
# ZooKeeper 2181 on `agent`. If a port is taken on this machine, change it with ROSTER_ETCD_PORT, ROSTER_REDIS_PORT and so
# on; docs/install.md lists all variables. mounts.toml describes the keys that these programs use.
#
# A node whose volume is lost repairs itself after `up`; see docs/operate/containers.md.

x-node: &node
  image: ${ROSTER_IMAGE:-roster:local}
  pull_policy: never
  environment:
    # Also makes `roster` in the container use the node's admin socket.
    ROSTER_DATA_DIR: /var/lib/roster
    ROSTER_INITIAL_CLUSTER: n1=n1:7500,n2=n2:7500,n3=n3:7500
    # Lets a node with an empty volume take its old place in the running cluster.
    ROSTER_JOIN: n1:7500,n2:7500,n3:7500
    # Passed on if it is set, to restore a backup.
    ROSTER_RESTORE:
    ROSTER_INSECURE: "true"
    ROSTER_CONFIG: /etc/roster-mounts.toml
  # This also restarts a removed node, which exits again at once. `on-failure` wouldn't, but it also wouldn't start the
  # nodes after a reboot.
  restart: unless-stopped
  stop_grace_period: 15s
  healthcheck:
    # Checks liveness, not readiness: restarting a healthy node that has lost its quorum doesn't help.
    test: ["CMD", "/opt/roster/roster", "health", "--timeout", "3s"]
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 30s

services:
  # Only n1 builds or pulls the image. It comes first, because docker-compose 1 looks for the images in this order.
  n1:
    <<: *node
    build:
      context: ..
      dockerfile: cluster/Dockerfile
      args:
        BUILDER: ${ROSTER_BUILDER:-rust:1-bookworm}
        PROFILE: ${ROSTER_PROFILE:-release}
    pull_policy: if_not_present
    hostname: n1
    command: >-
      server --name n1
      --client-addr 0.0.0.0:7400,0.0.0.0:2379 --client-advertise-addr n1:7400
      --peer-addr 0.0.0.0:7500 --peer-advertise-addr n1:7500
    ports: ["127.0.0.1:${ROSTER_N1_PORT:-7400}:7400", "127.0.0.1:${ROSTER_ETCD_PORT:-2379}:2379"]
    volumes: ["n1:/var/lib/roster", "./mounts.toml:/etc/roster-mounts.toml:ro"]
  n2:
    <<: *node
    hostname: n2
    command: >-
      server --name n2
      --client-addr 0.0.0.0:7400,0.0.0.0:2379 --client-advertise-addr n2:7400
      --peer-addr 0.0.0.0:7500 --peer-advertise-addr n2:7500
    ports: ["127.0.0.1:${ROSTER_N2_PORT:-7401}:7400"]
    volumes: ["n2:/var/lib/roster", "./mounts.toml:/etc/roster-mounts.toml:ro"]
  n3:
    <<: *node
    hostname: n3
    command: >-
      server --name n3
      --client-addr 0.0.0.0:7400,0.0.0.0:2379 --client-advertise-addr n3:7400
      --peer-addr 0.0.0.0:7500 --peer-advertise-addr n3:7500
    ports: ["127.0.0.1:${ROSTER_N3_PORT:-7402}:7400"]
    volumes: ["n3:/var/lib/roster", "./mounts.toml:/etc/roster-mounts.toml:ro"]
  agent:
    image: ${ROSTER_IMAGE:-roster:local}
    hostname: agent
    command: >-
      agent --endpoints http://n1:7400,n2:7400,n3:7400 --address agent --data-dir /var/lib/roster --insecure
      --consul 0.0.0.0:8500 --dns 0.0.0.0:8600 --redis 0.0.0.0:6379 --zookeeper 0.0.0.0:2181
      --config /etc/roster-mounts.toml --keys
    pull_policy: never
    restart: unless-stopped
    ports:
      - 127.0.0.1:${ROSTER_CONSUL_PORT:-8500}:8500
      - 127.0.0.1:${ROSTER_DNS_PORT:-8600}:8600/tcp
      - 127.0.0.1:${ROSTER_DNS_PORT:-8600}:8600/udp
      - 127.0.0.1:${ROSTER_REDIS_PORT:-6379}:6379
      - 127.0.0.1:${ROSTER_ZOOKEEPER_PORT:-2181}:2181
    volumes: ["agent:/var/lib/roster", "./mounts.toml:/etc/roster-mounts.toml:ro"]

volumes:
  agent:
  n1:
  n2:
  n3:

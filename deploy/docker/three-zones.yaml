# A three-node cluster in three zones on one machine, for evaluation and as a template.
#
#   openssl rand -hex 32 | sudo install -o 1000 -m 400 /dev/stdin join.secret
#   docker compose --file three-zones.yaml up --detach
#
# For ten years, whoever has join.secret can add a node, which can read and change everything.
#
# Clients use port 8979, which fails over between the nodes. Ports 8980, 8983 and 8986 each reach
# one node. For three machines, see docs/operations/deploy.md.

x-node: &node
  image: weir
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  secrets: [join]

# The first node in WEIR_PEERS creates the cluster. Later nodes join with the same secret.
x-cluster: &cluster
  WEIR_PEERS: a:8981,b:8981,c:8981
  WEIR_JOIN_SECRET: /run/secrets/join
  WEIR_JOIN_USES: 100
  WEIR_JOIN_VALID: 3650d
  WEIR_ADVERTISE__CLIENT: localhost:8979

services:
  # Passes TLS through to a node that is ready.
  balancer:
    image: haproxy:3.2
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    # The image's signal would wait for every client to disconnect.
    stop_signal: SIGTERM
    ports: ["8979:8979"]
    networks: [backbone]
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]

  a:
    <<: *node
    hostname: a
    environment:
      <<: *cluster
      WEIR_NODE__ZONE: a
      WEIR_LISTEN__ADMIN: 0.0.0.0:8982
    # Port 8982 is the cluster's dashboard, reachable only from this machine.
    ports: ["8980:8980", "127.0.0.1:8982:8982"]
    networks: [backbone, zone-a]
    volumes: ["data-a:/var/lib/weir"]

  b:
    <<: *node
    hostname: b
    environment: {<<: *cluster, WEIR_NODE__ZONE: b}
    ports: ["8983:8980"]
    networks: [backbone, zone-b]
    volumes: ["data-b:/var/lib/weir"]

  c:
    <<: *node
    hostname: c
    environment: {<<: *cluster, WEIR_NODE__ZONE: c}
    ports: ["8986:8980"]
    networks: [backbone, zone-c]
    volumes: ["data-c:/var/lib/weir"]

  # Two more nodes: docker compose --file three-zones.yaml --profile five up --detach
  d:
    <<: *node
    hostname: d
    profiles: [five]
    environment: {<<: *cluster, WEIR_NODE__ZONE: a}
    ports: ["8989:8980"]
    networks: [backbone, zone-a]
    volumes: ["data-d:/var/lib/weir"]

  e:
    <<: *node
    hostname: e
    profiles: [five]
    environment: {<<: *cluster, WEIR_NODE__ZONE: b}
    ports: ["8992:8980"]
    networks: [backbone, zone-b]
    volumes: ["data-e:/var/lib/weir"]

# Nodes reach each other on the backbone, and their zone's clients on the zone network.
networks:
  backbone:
    name: weir-backbone
  zone-a:
  zone-b:
  zone-c:

volumes:
  data-a:
    name: weir-a
  data-b:
    name: weir-b
  data-c:
    name: weir-c
  data-d:
    name: weir-d
  data-e:
    name: weir-e

secrets:
  join:
    file: ./join.secret

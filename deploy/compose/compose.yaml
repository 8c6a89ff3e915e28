# A cluster on one machine: 3 placement members, 3 storage nodes, 2 gateways, and HAProxy in front of them. TLS and
# login are on. `make up` makes the images, certificates and the first user, and starts it.

x-process: &process
  image: rangedb:local
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits: {nofile: "${RANGEDB_COMPOSE_OPEN_FILES:-65536}"}
  logging: {driver: json-file, options: {max-size: 20m, max-file: "5"}}
  # A server ends within 10 s, a gateway 5 s later. Then the engine kills it.
  stop_grace_period: 25s

x-health: &health
  interval: 5s
  timeout: 5s
  retries: 6
  start_period: 30s

x-placement: &placement
  <<: *process
  cpus: 1
  mem_limit: 512m
  environment:
    RANGEDB_CERTS_DIR: /certs
    RANGEDB_DATA_DIR: /data
    RANGEDB_LISTEN: 0.0.0.0:8281
    RANGEDB_HTTP_LISTEN: 0.0.0.0:8280
    RANGEDB_PEERS: 1=placement-1:8281,2=placement-2:8281,3=placement-3:8281
    RANGEDB_MEMORY_LIMIT: 384MiB
  healthcheck:
    <<: *health
    test: [CMD, rangedb-cli, health, "127.0.0.1:8280", --certs-dir, /certs]

x-node: &node
  <<: *process
  depends_on: [placement-1, placement-2, placement-3]
  cpus: 1
  mem_limit: 2g
  environment:
    RANGEDB_CERTS_DIR: /certs
    RANGEDB_DATA_DIR: /data
    RANGEDB_LISTEN: 0.0.0.0:8181
    RANGEDB_HTTP_LISTEN: 0.0.0.0:8180
    RANGEDB_PLACEMENT: placement-1:8281,placement-2:8281,placement-3:8281
    RANGEDB_MEMORY_LIMIT: 1536MiB
  healthcheck:
    <<: *health
    test: [CMD, rangedb-cli, health, "127.0.0.1:8180", --certs-dir, /certs]

x-gateway: &gateway
  <<: *process
  depends_on: [node-1, node-2, node-3]
  cpus: 1
  mem_limit: 1g
  environment:
    RANGEDB_CERTS_DIR: /certs
    RANGEDB_LISTEN: 0.0.0.0:8081
    RANGEDB_HTTP_LISTEN: 0.0.0.0:8080
    RANGEDB_PLACEMENT: placement-1:8281,placement-2:8281,placement-3:8281
    RANGEDB_MEMORY_LIMIT: 768MiB
  # Both gateways see the same /data, as a folder for backups must be.
  volumes: ["backups:/data", "${RANGEDB_COMPOSE_DIR:-../../data/compose}/certs/gateway:/certs:ro"]
  healthcheck:
    <<: *health
    test: [CMD, rangedb-cli, health, "127.0.0.1:8080", --certs-dir, /certs]

services:
  placement-1:
    <<: *placement
    command: [rangedb-placement, --id, "1"]
    volumes: ["placement-1:/data", "${RANGEDB_COMPOSE_DIR:-../../data/compose}/certs/placement:/certs:ro"]
  placement-2:
    <<: *placement
    command: [rangedb-placement, --id, "2"]
    volumes: ["placement-2:/data", "${RANGEDB_COMPOSE_DIR:-../../data/compose}/certs/placement:/certs:ro"]
  placement-3:
    <<: *placement
    command: [rangedb-placement, --id, "3"]
    volumes: ["placement-3:/data", "${RANGEDB_COMPOSE_DIR:-../../data/compose}/certs/placement:/certs:ro"]

  node-1:
    <<: *node
    command: [rangedb-storage-node, --advertise, "node-1:8181"]
    volumes: ["node-1:/data", "${RANGEDB_COMPOSE_DIR:-../../data/compose}/certs/storage-node:/certs:ro"]
  node-2:
    <<: *node
    command: [rangedb-storage-node, --advertise, "node-2:8181"]
    volumes: ["node-2:/data", "${RANGEDB_COMPOSE_DIR:-../../data/compose}/certs/storage-node:/certs:ro"]
  node-3:
    <<: *node
    command: [rangedb-storage-node, --advertise, "node-3:8181"]
    volumes: ["node-3:/data", "${RANGEDB_COMPOSE_DIR:-../../data/compose}/certs/storage-node:/certs:ro"]

  gateway-1:
    <<: *gateway
    command: [rangedb-gateway, --advertise, "gateway-1:8081"]
  gateway-2:
    <<: *gateway
    command: [rangedb-gateway, --advertise, "gateway-2:8081"]

  haproxy:
    <<: *process
    image: ${RANGEDB_HAPROXY_IMAGE:-rangedb-haproxy:local}
    command: [haproxy, -f, /etc/haproxy/haproxy.cfg]
    cpus: 1
    mem_limit: 256m
    depends_on: [gateway-1, gateway-2]
    # Ends after its last connection, or `hard-stop-after`.
    stop_signal: SIGUSR1
    stop_grace_period: 35s
    volumes:
      - ./haproxy.cfg:/etc/haproxy/haproxy.cfg:ro
      - ${RANGEDB_COMPOSE_DIR:-../../data/compose}/certs/client:/certs:ro
    # Only this machine can connect. Set RANGEDB_COMPOSE_BIND=0.0.0.0 to serve others.
    ports:
      - "${RANGEDB_COMPOSE_BIND:-127.0.0.1}:${RANGEDB_COMPOSE_HTTP_PORT:-8080}:8080"
      - "${RANGEDB_COMPOSE_BIND:-127.0.0.1}:${RANGEDB_COMPOSE_GRPC_PORT:-8081}:8081"

volumes:
  placement-1:
  placement-2:
  placement-3:
  node-1:
  node-2:
  node-3:
  backups:

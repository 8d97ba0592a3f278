# Three brokers on one machine: `make up`, `make down`. For docker-compose 1.29 and docker compose v2, which is why
# limits stand at the service (v1 ignores `deploy:`) and there is no `version:` (v2 complains of one).
#
# Two networks, because brokers and clients are two trusts, and so that `make chaos` can cut one without the other.
# `peers` has no way out of it; the ports of clients and of HTTP are published on this machine's loopback only.
#
# A broker tells its clients one address. By default that is 127.0.0.1:7070, :7080, :7090, which programs on this
# machine can reach (in a container: one with `--network host`). For programs in containers on the network
# `millpond_clients`, say `make up NAMES=1`: brokers are then broker-1:7070, broker-2:7080, broker-3:7090.
x-broker: &broker
  image: ${MILLPOND_IMAGE:-millpond:local}
  build:
    context: .
    dockerfile: deploy/docker/Dockerfile
    args:
      MILLPOND_BUILD_VERSION: ${MILLPOND_BUILD_VERSION:-} # `make up` sets it
    network: ${MILLPOND_BUILD_NETWORK:-default}
  user: "10001:10001"
  read_only: true
  init: true # so that a signal in the first half second, before the broker listens to it, ends the container
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 1g
  memswap_limit: 1g # no swap: a broker that is paged out is slower than one that is started again
  cpus: 1.0
  pids_limit: 256
  restart: unless-stopped
  stop_grace_period: 40s # more than limits.stop_timeout_ms
  secrets: [cluster_secret]
  healthcheck: # means /readyz: let into the cluster, and in touch with it
    test: ["CMD", "python3", "-I", "-S", "/opt/millpond/ready.py"]
    interval: 3s
    timeout: 3s
    retries: 3
    start_period: 120s
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-environment: &environment
  MILLPOND_CLUSTER__VOTERS: 1@peer-1:7071,2@peer-2:7071,3@peer-3:7071
  MILLPOND_CLUSTER__SECRET_FILE: /run/secrets/cluster_secret

services:
  broker-1:
    <<: *broker
    environment:
      <<: *environment
      MILLPOND_BROKER__ID: "1"
      MILLPOND_BROKER__LISTEN: 0.0.0.0:${MILLPOND_PORT_1:-7070}
      MILLPOND_BROKER__ADVERTISE: ${MILLPOND_HOST_1:-127.0.0.1}:${MILLPOND_PORT_1:-7070}
    ports:
      - 127.0.0.1:${MILLPOND_PORT_1:-7070}:${MILLPOND_PORT_1:-7070}
      - 127.0.0.1:${MILLPOND_HTTP_PORT_1:-7072}:7072
    volumes: ["data-1:/var/lib/millpond"]
    networks: {clients: {}, peers: {aliases: [peer-1]}}

  broker-2:
    <<: *broker
    environment:
      <<: *environment
      MILLPOND_BROKER__ID: "2"
      MILLPOND_BROKER__LISTEN: 0.0.0.0:${MILLPOND_PORT_2:-7080}
      MILLPOND_BROKER__ADVERTISE: ${MILLPOND_HOST_2:-127.0.0.1}:${MILLPOND_PORT_2:-7080}
    ports:
      - 127.0.0.1:${MILLPOND_PORT_2:-7080}:${MILLPOND_PORT_2:-7080}
      - 127.0.0.1:${MILLPOND_HTTP_PORT_2:-7082}:7072
    volumes: ["data-2:/var/lib/millpond"]
    networks: {clients: {}, peers: {aliases: [peer-2]}}

  broker-3:
    <<: *broker
    environment:
      <<: *environment
      MILLPOND_BROKER__ID: "3"
      MILLPOND_BROKER__LISTEN: 0.0.0.0:${MILLPOND_PORT_3:-7090}
      MILLPOND_BROKER__ADVERTISE: ${MILLPOND_HOST_3:-127.0.0.1}:${MILLPOND_PORT_3:-7090}
    ports:
      - 127.0.0.1:${MILLPOND_PORT_3:-7090}:${MILLPOND_PORT_3:-7090}
      - 127.0.0.1:${MILLPOND_HTTP_PORT_3:-7092}:7072
    volumes: ["data-3:/var/lib/millpond"]
    networks: {clients: {}, peers: {aliases: [peer-3]}}

  # In the network of this machine, because the brokers tell it addresses of this machine. `make up NAMES=1` has none.
  gateway:
    <<: *broker
    command:
      - gateway
      - --http=127.0.0.1:${MILLPOND_GATEWAY_PORT:-7075}
      - --mqtt=127.0.0.1:${MILLPOND_MQTT_PORT:-7076}
      - --mqtt-on-demand
    environment:
      MILLPOND_BOOTSTRAP: 127.0.0.1:${MILLPOND_PORT_1:-7070},127.0.0.1:${MILLPOND_PORT_2:-7080},127.0.0.1:${MILLPOND_PORT_3:-7090}
      MILLPOND_HTTP__LISTEN: 127.0.0.1:${MILLPOND_GATEWAY_PORT:-7075} # where the health check asks
    network_mode: host
    secrets: []

networks:
  clients: {}
  peers:
    internal: true

volumes:
  data-1: {}
  data-2: {}
  data-3: {}

secrets:
  cluster_secret:
    file: ${MILLPOND_SECRET:-./deploy/docker/secrets/cluster}

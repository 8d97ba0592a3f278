# Three brokers, and a gateway with the console, MQTT and Kafka: docker compose up -d --wait
# See docs/operate/docker.md. All ports are published on loopback only.
#
#   from the host                          127.0.0.1:7070,127.0.0.1:7080,127.0.0.1:7090
#   from the network `millpond_clients`    broker-1:7070,broker-2:7080,broker-3:7090
#
# This file also works with Compose 1.29, so limits are not under `deploy:`, and the project name is in `.env`.
x-container: &container
  image: ${MILLPOND_IMAGE:-millpond:compose}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *container
  pull_policy: never # `setup` builds or pulls the image
  depends_on:
    setup: {condition: service_completed_successfully}
  user: "10001:10001"
  init: true # handles a signal that arrives before the process has installed its handlers
  mem_limit: 1g
  memswap_limit: 1g # no swap: restarting a broker is faster than paging it
  cpus: 1.0
  pids_limit: 256
  restart: unless-stopped
  stop_grace_period: 40s # more than limits.stop_timeout_ms
  healthcheck: # calls /readyz
    test: ["CMD", "python3", "-I", "-S", "/opt/millpond/ready.py"]
    interval: 3s
    timeout: 3s
    retries: 3
    start_period: 120s
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-broker: &broker
  <<: *server
  # Only a secured broker writes `admin-token`. The check is here so that it also covers older images.
  entrypoint:
    - sh
    - -c
    - |
      if [ -e admin-token ] && [ -z "$$MILLPOND_SECURITY__REQUIRED" ]; then
        echo "This cluster is secured, but MILLPOND_SECURITY__REQUIRED is not set. Start it with: make up SECURE=1" >&2
        exit 2
      fi
      exec millpond "$$@"
    - millpond
  command: [broker]

x-environment: &environment
  MILLPOND_CLUSTER__VOTERS: 1@peer-1:7071,2@peer-2:7071,3@peer-3:7071
  MILLPOND_CLUSTER__SECRET_FILE: /run/cluster/secret
  MILLPOND_HOLD_FEATURE_LEVEL: "${MILLPOND_HOLD_FEATURE_LEVEL:-}"
  MILLPOND_BROKER__LOG_LEVEL: # from your shell or `.env`, if it is set there

services:
  # Generates the shared secret for inter-broker authentication, then exits.
  # Uses the file at MILLPOND_SECRET or deploy/docker/secrets/cluster instead, if present.
  setup:
    <<: *container
    build:
      context: .
      dockerfile: deploy/docker/Dockerfile
      args:
        MILLPOND_BUILD_VERSION: ${MILLPOND_BUILD_VERSION:-} # `make up` sets it
      network: ${MILLPOND_BUILD_NETWORK:-default}
    entrypoint:
      - sh
      - -ec
      - |
        if [ -n "$$MILLPOND_SECRET" ]; then
          install -C -o 10001 -g 10001 -m 600 /host /run/cluster/secret
        elif [ -f /host/secrets/cluster ]; then
          install -C -o 10001 -g 10001 -m 600 /host/secrets/cluster /run/cluster/secret
        else
          python3 /opt/millpond/secret.py /run/cluster/secret
        fi
    environment:
      MILLPOND_SECRET: ${MILLPOND_SECRET:-}
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    healthcheck: {disable: true}
    volumes: ["secret:/run/cluster", "${MILLPOND_SECRET:-./deploy/docker}:/host:ro"]
    tmpfs: [/var/lib/millpond] # instead of the image's anonymous volume

  broker-1:
    <<: *broker
    environment:
      <<: *environment
      MILLPOND_BROKER__ID: "1"
      MILLPOND_BROKER__LISTEN: 0.0.0.0:${MILLPOND_PORT_1:-7070}
      MILLPOND_BROKER__ADVERTISE: ${MILLPOND_HOST_1:-127.0.0.1}:${MILLPOND_PORT_1:-7070}
      MILLPOND_BROKER__DIRECT_PORT: "${MILLPOND_DIRECT_PORT_1:-7073}"
    ports:
      - 127.0.0.1:${MILLPOND_PORT_1:-7070}:${MILLPOND_PORT_1:-7070}
      - 127.0.0.1:${MILLPOND_HTTP_PORT_1:-7072}:7072
      - 127.0.0.1:${MILLPOND_DIRECT_PORT_1:-7073}:${MILLPOND_DIRECT_PORT_1:-7073}
    volumes: ["data-1:/var/lib/millpond", "secret:/run/cluster:ro"]
    networks: {clients: {}, peers: {aliases: [peer-1]}}

  broker-2:
    <<: *broker
    environment:
      <<: *environment
      MILLPOND_BROKER__ID: "2"
      MILLPOND_BROKER__LISTEN: 0.0.0.0:${MILLPOND_PORT_2:-7080}
      MILLPOND_BROKER__ADVERTISE: ${MILLPOND_HOST_2:-127.0.0.1}:${MILLPOND_PORT_2:-7080}
      MILLPOND_BROKER__DIRECT_PORT: "${MILLPOND_DIRECT_PORT_2:-7083}"
    ports:
      - 127.0.0.1:${MILLPOND_PORT_2:-7080}:${MILLPOND_PORT_2:-7080}
      - 127.0.0.1:${MILLPOND_HTTP_PORT_2:-7082}:7072
      - 127.0.0.1:${MILLPOND_DIRECT_PORT_2:-7083}:${MILLPOND_DIRECT_PORT_2:-7083}
    volumes: ["data-2:/var/lib/millpond", "secret:/run/cluster:ro"]
    networks: {clients: {}, peers: {aliases: [peer-2]}}

  broker-3:
    <<: *broker
    environment:
      <<: *environment
      MILLPOND_BROKER__ID: "3"
      MILLPOND_BROKER__LISTEN: 0.0.0.0:${MILLPOND_PORT_3:-7090}
      MILLPOND_BROKER__ADVERTISE: ${MILLPOND_HOST_3:-127.0.0.1}:${MILLPOND_PORT_3:-7090}
      MILLPOND_BROKER__DIRECT_PORT: "${MILLPOND_DIRECT_PORT_3:-7093}"
    ports:
      - 127.0.0.1:${MILLPOND_PORT_3:-7090}:${MILLPOND_PORT_3:-7090}
      - 127.0.0.1:${MILLPOND_HTTP_PORT_3:-7092}:7072
      - 127.0.0.1:${MILLPOND_DIRECT_PORT_3:-7093}:${MILLPOND_DIRECT_PORT_3:-7093}
    volumes: ["data-3:/var/lib/millpond", "secret:/run/cluster:ro"]
    networks: {clients: {}, peers: {aliases: [peer-3]}}

  gateway:
    <<: *server
    command:
      - gateway
      - --http=0.0.0.0:7075
      - --check-host
      - --allow-host=gateway
      - --mqtt=0.0.0.0:7076
      - --mqtt-on-demand
      - --kafka=0.0.0.0:${MILLPOND_KAFKA_PORT:-7077}
      - --kafka-advertise=127.0.0.1:${MILLPOND_KAFKA_PORT:-7077}
      - --kafka-on-demand
    environment:
      MILLPOND_BOOTSTRAP: broker-1:${MILLPOND_PORT_1:-7070},broker-2:${MILLPOND_PORT_2:-7080},broker-3:${MILLPOND_PORT_3:-7090}
      MILLPOND_HTTP__LISTEN: 0.0.0.0:7075 # for the health check
      MILLPOND_GATEWAY_LOG_LEVEL: # from your shell or `.env`, if it is set there
    ports:
      - 127.0.0.1:${MILLPOND_GATEWAY_PORT:-7075}:7075
      - 127.0.0.1:${MILLPOND_MQTT_PORT:-7076}:7076
      - 127.0.0.1:${MILLPOND_KAFKA_PORT:-7077}:${MILLPOND_KAFKA_PORT:-7077}
    networks: [clients]

# Separate networks let `make chaos` isolate a broker from either its peers or its clients.
networks:
  clients: {}
  peers:
    internal: true

volumes:
  data-1: {}
  data-2: {}
  data-3: {}
  secret: {}

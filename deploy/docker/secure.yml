# Overrides for docker-compose.yml, applied by `make up SECURE=1`: encrypt all connections and require client tokens.
# Certificates are mounted as a directory, because individually mounted files would go stale when replaced.
x-broker: &broker
  environment:
    MILLPOND_TLS__CERTIFICATE: /run/certificates/brokers.crt
    MILLPOND_TLS__KEY: /run/certificates/brokers.key
    MILLPOND_TLS__PEER_CA: /run/certificates/ca.crt
    MILLPOND_SECURITY__REQUIRED: "true"
  volumes: ["${MILLPOND_CERTIFICATES:-./deploy/docker/secrets/certs}:/run/certificates:ro"]

services:
  broker-1: *broker
  broker-2: *broker
  broker-3: *broker
  gateway:
    environment:
      MILLPOND_CA: /run/ca.crt
    volumes: ["${MILLPOND_CERTIFICATES:-./deploy/docker/secrets/certs}/ca.crt:/run/ca.crt:ro"]

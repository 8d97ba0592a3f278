"""What the gateways for HTTP, Kafka and MQTT have in common."""

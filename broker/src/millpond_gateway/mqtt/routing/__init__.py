"""How a published MQTT message reaches its subscribers, at this gateway and at others."""

"""The sessions of MQTT clients: their state while connected, and how the cluster stores them."""

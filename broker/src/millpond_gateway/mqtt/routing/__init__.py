"""How a published MQTT message reaches its subscribers, at this gateway and at others.

- `log` reads the messages with QoS 1 and 2, and `catching_up` replays them for clients that are behind.
- `live` forwards the messages with QoS 0, and `order` keeps a publisher's order across both paths.
- `routes` finds a topic's subscribers, with `trees` and `filters`.
- `shares` has the shared subscriptions, and `retained` the retained messages.
"""

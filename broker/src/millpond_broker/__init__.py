"""The server side of millpond: the broker, and the storage that it shares with the embedded queue."""

"""The mixed world: all features on the same topics and in the same transactions, judged by one model."""

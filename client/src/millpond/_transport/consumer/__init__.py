"""The consumer's network side: fetch streams, group membership, and rebalance callbacks."""

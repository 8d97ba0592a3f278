"""The decisions of administration, such as the plan of a rebalance and the search for records."""

"""The metadata group under faults: voters in one simulated world, from one seed."""

"""What light sends notice of housekeeping. `__main__` measures, and `kinds` has the housekeeping."""

"""Single keys of a table that is not loaded: what programs get and give, and how calls reach the leaders."""

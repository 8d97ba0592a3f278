"""The schema registry's decisions: the versions of each subject, and which new ones are accepted."""

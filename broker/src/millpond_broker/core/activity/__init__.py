"""The statistics that a broker keeps of its last hour."""

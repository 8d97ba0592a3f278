"""The wire format of Kafka: requests, responses, record batches and error codes. It does no I/O."""

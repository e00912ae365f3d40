"""Run MongoDB and nats-server as child processes, with sample data, for `mnc up` and the tests."""

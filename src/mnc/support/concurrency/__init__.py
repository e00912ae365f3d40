"""General-purpose helpers for trio tasks. They know nothing about MongoDB or NATS."""

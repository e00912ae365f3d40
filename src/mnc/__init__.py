"""mnc: change data capture from MongoDB to NATS JetStream."""

__version__ = "0.9.0"

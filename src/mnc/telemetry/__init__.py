"""Observability: logs, metrics, traces and the schema of `/status`."""

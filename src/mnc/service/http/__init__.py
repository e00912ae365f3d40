"""The HTTP server: health and readiness probes, metrics, status and the web UI."""

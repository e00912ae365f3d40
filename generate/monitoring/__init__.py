"""Generates the Grafana dashboard and the Prometheus alerts in .k8s/components/monitoring."""

"""Fixtures of the deployment tests."""

from tests.deploy.sinks import sink_servers
from tests.support.deployment import deploy

__all__ = ["deploy", "sink_servers"]

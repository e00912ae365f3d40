"""Fixtures of the integration tests."""

from tests.deployment import deploy
from tests.integration.checking import settings
from tests.sinks import make_world, postgres, start_process

__all__ = ["deploy", "make_world", "postgres", "settings", "start_process"]

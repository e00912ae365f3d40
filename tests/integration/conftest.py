"""Fixtures of the integration tests."""

from tests.integration.checking import settings
from tests.support.deployment import deploy
from tests.support.sinks import make_world, postgres, start_process

__all__ = ["deploy", "make_world", "postgres", "settings", "start_process"]

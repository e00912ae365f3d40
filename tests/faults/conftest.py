"""Fixtures of the fault tests."""

from tests.deployment import deploy
from tests.sinks import make_world, postgres, start_process

__all__ = ["deploy", "make_world", "postgres", "start_process"]

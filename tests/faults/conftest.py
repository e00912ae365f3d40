"""Fixtures of the fault tests."""

from tests.support.deployment import deploy
from tests.support.sinks import make_world, postgres, start_process

__all__ = ["deploy", "make_world", "postgres", "start_process"]

"""What becomes of a test that lacks a program or a commit: it is skipped, but fails in CI."""

import os
import shutil
from importlib.util import find_spec

import pytest


def skip_or_fail(reason):
    """Skip the test or its module. With MNC_REQUIRE_TOOLS=1, which CI sets, fail instead."""
    __tracebackhide__ = True  # the summary names the caller
    if os.environ.get("MNC_REQUIRE_TOOLS") == "1":
        pytest.fail(f"{reason} (MNC_REQUIRE_TOOLS=1 forbids skipping the test)", pytrace=False)
    pytest.skip(reason, allow_module_level=True)


def require_program(name):
    """Return the path of a program on PATH, or call `skip_or_fail`."""
    __tracebackhide__ = True
    return shutil.which(name) or skip_or_fail(f"{name} is not on PATH; .ci/tools installs it")


def require_compiled_encoder():
    """Call `skip_or_fail` without the C encoder, but only skip if it was left out on purpose."""
    __tracebackhide__ = True
    if find_spec("mnc.encode._transcoder") is None:
        if os.environ.get("HATCH_BUILD_NO_HOOKS") in {"1", "true"}:
            pytest.skip("HATCH_BUILD_NO_HOOKS leaves out the C encoder", allow_module_level=True)
        skip_or_fail("mnc was installed without a compiler")

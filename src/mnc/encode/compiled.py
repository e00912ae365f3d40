"""Whether this installation has the compiled encoder. pip hides the warning of a failed build."""

from importlib import import_module

from mnc.errors import Reason


def missing_encoder() -> Reason | None:
    """Return a warning if events are encoded in Python, and otherwise None."""
    try:
        import_module("mnc.encode._transcoder")
    except ImportError:
        return Reason(
            "the compiled encoder is missing or can't be loaded, so a backlog costs about six "
            "times the CPU",
            "install the wheel for this platform, or reinstall mnc with a C compiler and Python's "
            "headers",
        )
    return None

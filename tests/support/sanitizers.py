"""Checks that the sanitizers watch the C encoder. `.scripts/sanitize` loads this pytest plugin.

`mnc` falls back to Python if its C module can't be loaded, and the module's tests are then skipped.
Without this check, such a run would pass, as would a run with the checkout's normal module.
"""

import ctypes
import sys
from importlib import import_module
from pathlib import Path

_HOOKS = {
    "AddressSanitizer": b"__asan_report_load1",
    "UndefinedBehaviorSanitizer": b"__ubsan_handle_add_overflow_abort",
}
"""A function of each sanitizer that instrumented code calls, and that ends the process."""


def require_sanitizers():
    """Exit with a message unless `mnc` uses an instrumented module that sees Python's buffers."""
    path = Path(import_module("mnc.encode._transcoder").__file__)
    for sanitizer, hook in _HOOKS.items():
        if hook not in path.read_bytes():
            sys.exit(f"mnc: {path} was built without {sanitizer}; use .scripts/sanitize")
    small = bytes(10)
    is_poisoned = ctypes.CDLL(None)["__asan_address_is_poisoned"]
    if not is_poisoned(ctypes.c_void_p(id(small) + sys.getsizeof(small))):
        sys.exit("mnc: AddressSanitizer can't see where Python's objects end; set PYTHONMALLOC")


def pytest_configure():
    require_sanitizers()

"""Run libFuzzer, through Atheris, on the comparison of the two encoders.

Usage: python -m tests.fuzz FOLDER [options of libFuzzer]; run it through `.scripts/sanitize fuzz`.

The seed corpus is written to FOLDER, to which libFuzzer adds each input that reaches new code. Only
the C encoder is instrumented, so all coverage is that of the C code.
"""

import ctypes
import os
import sys
from pathlib import Path
from random import Random

import atheris
from tests.fuzz.comparison import compare
from tests.fuzz.inputs import mutate, seed_corpus
from tests.support.sanitizers import require_sanitizers


def _mutate_bytes(data):
    """Apply libFuzzer's own mutations, which include the values that the C code compares with."""
    return atheris.Mutate(data or b"\0", len(data) + 64)


def _mutate(data, max_bytes, seed):
    mutated = mutate(data, Random(seed), _mutate_bytes)
    return mutated if len(mutated) <= max_bytes else data


require_sanitizers()
if not hasattr(ctypes.CDLL(None), "LLVMFuzzerCustomMutator"):
    sys.exit("mnc: libFuzzer would ignore the mutator, because Atheris's hook isn't preloaded")
del os.environ["LD_PRELOAD"]  # the hook needs Python, so llvm-symbolizer couldn't start with it
for number, data in enumerate(seed_corpus()):
    Path(sys.argv[1], f"seed-{number}").write_bytes(data)
atheris.Setup(sys.argv, compare, custom_mutator=_mutate)
atheris.Fuzz()

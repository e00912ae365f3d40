"""The fuzzer's inputs reach the C encoder, and its comparison notices a difference.

These tests don't need libFuzzer, so they keep `tests/fuzz/` working between two soak tests.
"""

from random import Random
from unittest.mock import patch

import pytest
from tests.fuzz.comparison import SETTINGS, compare
from tests.fuzz.inputs import mutate, seed_corpus
from tests.support.missing import require_compiled_encoder

require_compiled_encoder()


def test_the_c_encoder_accepts_every_fuzzer_seed_and_the_seeds_cover_all_settings():
    """The fuzzer compares the C and Python event encoders, starting from a corpus of seed inputs.

    The C encoder leaves unusual events to Python, so such a seed would compare nothing. Each
    encoder configuration that the fuzzer uses needs at least one seed.
    """
    assert {data[0] for data in seed_corpus() if compare(data)} == set(range(len(SETTINGS)))
    assert all(map(compare, seed_corpus()))


def test_the_c_encoder_accepts_most_mutated_fuzzer_inputs():
    """The fuzzer's mutations must mostly produce valid change events.

    The C encoder rejects invalid BSON early, so such inputs would leave most of its code untested.
    """
    rng = Random(0)
    mutated = [mutate(data, rng, lambda raw: raw[1:] + b"a") for data in seed_corpus()]
    new = set(mutated).difference(seed_corpus())
    assert sum(compare(data) > 0 for data in new) > len(mutated) / 2


def test_the_fuzzer_detects_a_difference_between_the_c_and_python_encoders():
    """The test patches the Python encoder to write ObjectIds and dates as plain strings."""
    with patch("mnc.encode.bson_json.convert", str), pytest.raises(AssertionError, match="differ"):
        compare(next(seed_corpus()))

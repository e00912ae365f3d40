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


def test_the_c_encoder_writes_every_seed_in_all_settings():
    """There is nothing to compare for an input that the C encoder declines."""
    assert {data[0] for data in seed_corpus() if compare(data)} == set(range(len(SETTINGS)))
    assert all(map(compare, seed_corpus()))


def test_most_mutated_inputs_are_still_written():
    """With invalid BSON, the fuzzer would spend its time on the first checks of the C encoder."""
    rng = Random(0)
    mutated = [mutate(data, rng, lambda raw: raw[1:] + b"a") for data in seed_corpus()]
    new = set(mutated).difference(seed_corpus())
    assert sum(compare(data) > 0 for data in new) > len(mutated) / 2


def test_a_difference_is_reported():
    """Here, Python writes ObjectIds and dates as strings, which the C encoder doesn't."""
    with patch("mnc.encode.bson_json.convert", str), pytest.raises(AssertionError, match="differ"):
        compare(next(seed_corpus()))

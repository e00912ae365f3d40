"""Which checkpoints of a dropped collection cause the warning `discovery.left_behind`."""

import pytest

from mnc.model import Namespace, ResumeToken
from mnc.position.model import Position
from mnc.position.relocation.records import OtherCheckpoint
from mnc.position.relocation.uncertainty import unreleased_checkpoint


@pytest.mark.parametrize(("saved_by", "warns"), [("ours", True), ("theirs", False), (None, False)])
def test_only_a_checkpoint_saved_by_this_connector_causes_the_warning(saved_by, warns):
    """Connectors with different streams may share one checkpoint collection.

    `saved_by` is None if a checkpoint doesn't name its connector.
    """
    token = ResumeToken.before(100)
    checkpoint = OtherCheckpoint("previous", saved_by, token, Position(token=token))
    found = unreleased_checkpoint(Namespace("shop", "users"), [checkpoint], None, "ours")
    assert found == (checkpoint if warns else None)

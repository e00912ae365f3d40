"""Which checkpoints of a dropped collection cause the warning `discovery.left_behind`."""

import pytest

from mnc.model import Namespace, ResumeToken
from mnc.position.model import Position
from mnc.position.relocation.records import OtherCheckpoint
from mnc.position.relocation.uncertainty import unretired_checkpoint


@pytest.mark.parametrize(("saved_by", "warns"), [("ours", True), ("theirs", False), (None, False)])
def test_only_a_checkpoint_saved_by_this_connector_causes_the_warning(saved_by, warns):
    """`mnc` warns if it left a dropped collection's checkpoint behind when it switched streams.

    The warning, `discovery.left_behind`, means that the last changes may be unpublished. A
    checkpoint that names another connector, or none, causes no warning.
    """
    token = ResumeToken.before(100)
    checkpoint = OtherCheckpoint("previous", saved_by, token, Position(token=token))
    found = unretired_checkpoint(Namespace("shop", "users"), [checkpoint], None, "ours")
    assert found == (checkpoint if warns else None)

"""The extensions document stays small, and tolerates delayed writes and corruption.

An extension advances an idle collection's checkpoint. One document holds all extensions, so a
single write advances many checkpoints.
"""

import random

import bson
import pytest
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.source import FakeSource
from tests.fakes.values import token

from mnc.mongo.checkpoints.extensions import KEY, Extensions, ExtensionWriter
from mnc.position.model import Extension


class _Document:
    """The stored document."""

    def __init__(self):
        self._collection = FakeCheckpointCollection(FakeSource())

    @property
    def fields(self):
        return self._collection.find_one({"_id": KEY})

    def plan(self, writer, serials, until, *, stored=None):
        new = [Extension(serial, token(until)) for serial in serials]
        return writer.writes(new, stored=Extensions(self.fields), serials=stored or {*serials})

    def write(self, writes):
        for write in writes:
            self._collection.update_one(write._filter, write._doc, upsert=self.fields is None)

    def until(self, serial):
        return (
            Extensions(self.fields).apply({"record": {"serial": serial}})["record"].get("extension")
        )


@pytest.mark.parametrize(("saves", "max_bytes"), [(20_000, 600), (1_000_000, 32_000)])
def test_one_small_document_advances_the_checkpoints_of_twenty_thousand_idle_collections(
    saves, max_bytes
):
    """Instead of updating each idle collection's checkpoint, mnc writes one shared document.

    That document lists the checkpoints in compressed form, with the position they have all reached.
    """
    document, writer = _Document(), ExtensionWriter()
    process = writer.new_serial().partition(":")[0]
    serials = [f"{process}:{it}" for it in random.Random(1).sample(range(saves), 20_000)]
    document.write(document.plan(writer, serials, 9))
    assert len(bson.encode(document.fields)) < max_bytes
    assert {document.until(it) for it in serials[::100]} == {token(9)}


def test_a_delayed_write_does_not_move_an_idle_collections_checkpoint_backwards():
    """If two checkpoint writes reach MongoDB out of order, the later position still applies."""
    document, writer = _Document(), ExtensionWriter()
    serial = writer.new_serial()
    late = document.plan(writer, [serial], 5)
    document.write(document.plan(writer, [serial], 9))
    document.write(late)
    assert document.until(serial) == token(9)


def test_obsolete_checkpoint_extensions_are_removed():
    """An extension is an entry in a shared document that advances an idle collection's checkpoint.

    It applies to one saved version of the checkpoint. Once that version is overwritten, the next
    write of the shared document removes the entry, even if a crashed instance had added it.
    """
    document, crashed, writer = _Document(), ExtensionWriter(), ExtensionWriter()
    obsolete = [crashed.new_serial(), writer.new_serial()]
    document.write(document.plan(crashed, obsolete[:1], 5))
    document.write(document.plan(writer, obsolete[1:], 5, stored={*obsolete}))
    assert [document.until(it) for it in obsolete] == [token(5)] * 2
    document.write(document.plan(writer, [writer.new_serial()], 9))
    assert [document.until(it) for it in obsolete] == [None] * 2
    assert len(Extensions(document.fields).versions) == 1


def test_a_delayed_cleanup_keeps_checkpoint_progress_that_was_written_in_the_meantime():
    """Each instance records its idle collections' positions in its own entry of a shared document.

    Instance A decides to delete B's outdated entry, and freezes. B then stores a new position in
    that entry. When A's delete finally arrives, it must have no effect.
    """
    document, owner, frozen = _Document(), ExtensionWriter(), ExtensionWriter()
    document.write(document.plan(owner, [owner.new_serial()], 5))
    late = document.plan(frozen, [frozen.new_serial()], 5)
    serial = owner.new_serial()
    document.write(document.plan(owner, [serial], 9))
    document.write(late)
    assert document.until(serial) == token(9)


@pytest.mark.parametrize(
    "entries",
    [
        "migrated",
        {"a": None},
        {"a": {"until": [7]}},
        {"a": {"until": [{"token": "no token", "typeBits": None, "numbers": b""}]}},
        {"a": {"until": [{"token": token(9).data, "typeBits": None, "numbers": b"not zlib"}]}},
    ],
)
def test_a_corrupt_checkpoint_extension_is_ignored(entries):
    """An extension is an entry in a shared document that advances an idle collection's checkpoint.

    If the entry is unreadable, mnc uses the checkpoint's own, earlier position, which skips
    nothing.
    """
    checkpoint = {"record": {"serial": "a:1"}}
    assert Extensions({"extensionsByProcess": entries}).apply(checkpoint) == checkpoint

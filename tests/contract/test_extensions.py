"""An extension advances the checkpoints of many idle collections with a single write."""

import random

import pytest
from tests.fakes.values import NAMESPACE, checkpoint, idle, token

from mnc.model import Namespace
from mnc.position.model import Extension

_OTHER = Namespace(database="test", collection="movies")
_SAVED = checkpoint(3, stream_seq=7)


async def _extended(store, until, namespace=NAMESPACE):
    """Save `_SAVED`, extend it, and return its serial."""
    serial = await store.save(namespace, _SAVED)
    assert serial in await store.extend([Extension(serial, token(until))])
    return serial


async def _progress(stores, namespace=NAMESPACE):
    """Return a checkpoint as another process reads it."""
    return (await stores.store().load(namespace)).progress


async def test_every_read_method_returns_the_extended_position_of_a_checkpoint(stores):
    """However a checkpoint is read, it includes the progress that its collection made while idle.

    To save writes, idle checkpoints are advanced by "extensions" in one separate document.
    """
    await _extended(stores.store(), 9)
    store, wanted = stores.store(), idle(3, 9, stream_seq=7)
    assert (await store.load(NAMESPACE)).progress == wanted
    assert (await store.inspect(NAMESPACE))[0].progress == wanted
    assert (await store.load_all([NAMESPACE]))[NAMESPACE].progress == wanted
    assert (await store.create(NAMESPACE, checkpoint(20, stream_seq=0)))[0].progress == wanted


async def test_checkpoints_of_other_streams_are_listed_with_their_extended_positions(stores):
    """A collection that moves to a new stream needs the position that it reached while idle.

    To save writes, idle checkpoints are advanced by "extensions" in one separate document. The
    token in the checkpoint itself may already have left the oplog.
    """
    await _extended(stores.store(), 9)
    (found,) = await stores.store("other").other_checkpoints(NAMESPACE)
    assert (found.token, found.position) == (token(9), idle(3, 9).position)


async def test_one_write_advances_many_idle_checkpoints_each_to_its_own_token(stores):
    """To reduce MongoDB writes, idle collections save their progress in one shared document."""
    store, rng = stores.store(), random.Random(1)
    wanted, new = {}, []
    for number in range(40):
        namespace = Namespace(NAMESPACE.database, f"c{number}")
        serial = await store.save(namespace, _SAVED)
        wanted[namespace] = until = token(rng.choice([3, 8, 9]))
        if until != _SAVED.position.token:
            new.append(Extension(serial, until))
    await store.extend(new)
    found = await stores.store().load_all(wanted)
    assert {name: it.position.token for name, it in found.items()} == wanted


async def test_an_idle_checkpoint_keeps_its_progress_when_later_writes_advance_only_others(stores):
    """Idle collections save their progress in one shared document, whose updates keep old entries.

    Otherwise, a stalled collection would fall back to an older resume token, which may have left
    the oplog.
    """
    store = stores.store()
    await _extended(store, 9)
    await _extended(store, 20, _OTHER)
    await _extended(stores.store(), 30, Namespace(NAMESPACE.database, "of_another_process"))
    assert await _progress(stores) == idle(3, 9, stream_seq=7)
    assert await _progress(stores, _OTHER) == idle(3, 20, stream_seq=7)


@pytest.mark.parametrize("by", ["this process", "another process"])
async def test_an_extension_is_ignored_once_its_checkpoint_has_been_saved_again(stores, by):
    """Progress that was recorded while a collection was idle doesn't apply to a newer checkpoint.

    To save writes, idle checkpoints are advanced by "extensions" in one separate document. Each
    extension is valid only for the version of the checkpoint that it was made for.
    """
    store, event = stores.store(), checkpoint(5, stream_seq=9)
    serial = await _extended(store, 4)
    await (store if by == "this process" else stores.store()).save(NAMESPACE, event)
    assert serial not in await store.extend([Extension(serial, token(9))])
    assert await _progress(stores) == event


async def test_a_process_whose_save_was_stale_cannot_advance_the_newer_checkpoint(stores):
    """A process that is behind the stored checkpoint can't advance it by reporting idle progress.

    An idle collection's progress is stored as an "extension", which means "no changes between my
    last save and this token". Here the checkpoint is at token 5, so another process's save of an
    earlier token is ignored. That process's extension to token 9 must be ignored too, or a restart
    could skip the changes between 5 and 9.
    """
    later = checkpoint(5, stream_seq=9)
    await stores.store().save(NAMESPACE, later)
    store = stores.store()
    serial = await store.save(NAMESPACE, _SAVED)
    assert serial not in await store.extend([Extension(serial, token(9))])
    assert await _progress(stores) == later


async def test_resetting_a_checkpoint_discards_the_progress_that_it_made_while_idle(stores):
    """When the stream has lost messages, mnc moves the checkpoint back to publish them again.

    The progress of an idle collection is stored in a separate document. If it still applied, the
    position would jump forward again and skip the lost events.
    """
    owner, store, restored = stores.store(), stores.store(), checkpoint(2, stream_seq=5)
    serial = await _extended(owner, 9)
    await store.reset(NAMESPACE, restored, instead_of=await store.load(NAMESPACE))
    assert await _progress(stores) == restored
    await owner.extend([Extension(serial, token(12))])
    assert await _progress(stores) == restored


async def test_saving_a_loaded_checkpoint_writes_its_idle_progress_into_the_checkpoint_itself(
    stores,
):
    """An idle collection's progress is in a separate document, which older mnc versions ignore.

    Loading the checkpoint and saving it again makes that progress visible to them.
    """
    await _extended(stores.store(), 9)
    store = stores.store()
    loaded, _ = await store.load_with_requests(NAMESPACE)
    assert loaded.saved_token == token(3)
    await store.save(NAMESPACE, loaded.progress)
    assert (await store.load(NAMESPACE)).saved_token == token(9)


async def test_cli_commands_see_the_progress_that_a_checkpoint_made_while_idle(stores):
    """Commands read both the checkpoint and the separate document that advances it while idle.

    `mnc forget` uses the resulting position to report the time from which changes will be lost.
    """
    await _extended(stores.store(), 9)
    assert (await stores.requests().state(NAMESPACE)).reached == token(9).cluster_time

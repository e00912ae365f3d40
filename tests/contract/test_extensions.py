"""One write extends the quiet intervals of many checkpoints, and only of those that it names."""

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


async def test_every_way_of_reading_sees_the_extension(stores):
    await _extended(stores.store(), 9)
    store, wanted = stores.store(), idle(3, 9, stream_seq=7)
    assert (await store.load(NAMESPACE)).progress == wanted
    assert (await store.inspect(NAMESPACE))[0].progress == wanted
    assert (await store.load_all([NAMESPACE]))[NAMESPACE].progress == wanted
    assert (await store.create(NAMESPACE, checkpoint(20, stream_seq=0)))[0].progress == wanted


async def test_relocation_sees_the_extension_of_a_checkpoint_for_another_stream(stores):
    """The saved token may have left the oplog, or be older than that of a third stream."""
    await _extended(stores.store(), 9)
    (found,) = await stores.store("other").other_checkpoints(NAMESPACE)
    assert (found.token, found.position) == (token(9), idle(3, 9).position)


async def test_each_checkpoint_gets_the_token_of_its_own_extension(stores):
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


async def test_an_extension_stays_until_its_checkpoint_is_saved_again(stores):
    """A lane that can't publish or save must not fall back to a token that has left the oplog."""
    store = stores.store()
    await _extended(store, 9)
    await _extended(store, 20, _OTHER)
    await _extended(stores.store(), 30, Namespace(NAMESPACE.database, "of_another_process"))
    assert await _progress(stores) == idle(3, 9, stream_seq=7)
    assert await _progress(stores, _OTHER) == idle(3, 20, stream_seq=7)


@pytest.mark.parametrize("by", ["this process", "another process"])
async def test_an_extension_does_not_apply_to_a_later_save(stores, by):
    store, event = stores.store(), checkpoint(5, stream_seq=9)
    serial = await _extended(store, 4)
    await (store if by == "this process" else stores.store()).save(NAMESPACE, event)
    assert serial not in await store.extend([Extension(serial, token(9))])
    assert await _progress(stores) == event


async def test_a_save_that_lost_to_a_later_checkpoint_is_not_extended(stores):
    later = checkpoint(5, stream_seq=9)
    await stores.store().save(NAMESPACE, later)
    store = stores.store()
    serial = await store.save(NAMESPACE, _SAVED)
    assert serial not in await store.extend([Extension(serial, token(9))])
    assert await _progress(stores) == later


async def test_an_extended_checkpoint_can_be_moved_back(stores):
    """The stream has lost the event at 3, so the extension must not skip it."""
    owner, store, restored = stores.store(), stores.store(), checkpoint(2, stream_seq=5)
    serial = await _extended(owner, 9)
    await store.reset(NAMESPACE, restored, instead_of=await store.load(NAMESPACE))
    assert await _progress(stores) == restored
    await owner.extend([Extension(serial, token(12))])
    assert await _progress(stores) == restored


async def test_a_new_lane_saves_the_extended_position_in_full(stores):
    """After its clean shutdown, a version without extensions finds that position."""
    await _extended(stores.store(), 9)
    store = stores.store()
    loaded, _ = await store.load_with_requests(NAMESPACE)
    assert loaded.saved_token == token(3)
    await store.save(NAMESPACE, loaded.progress)
    assert (await store.load(NAMESPACE)).saved_token == token(9)


async def test_commands_show_the_extended_position(stores):
    """`mnc forget` says from when on changes will be lost."""
    await _extended(stores.store(), 9)
    assert (await stores.requests().state(NAMESPACE)).reached == token(9).cluster_time

"""A worker's loss is one problem, which lasts for as long as the worker exists."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

from tests.fakes.virtual_time import virtual_time
from tests.unit.workers.listings import SETTINGS, listed

from mnc.mongo.checkpoints.losses import Loss
from mnc.problems import Kind
from mnc.service.health.consumer_losses import ConsumerLosses
from mnc.service.health.consumer_watch import ConsumerWatch, FoundLoss

_LOSS = Loss(
    "a", Kind.CONSUMER_LOST_EVENTS, SETTINGS.namespace_of("users"), 1, 2, consumer="mailer"
)


def _losses():
    lookup = SimpleNamespace(api=SimpleNamespace(stream="cs"))
    watch = ConsumerWatch(lookup, None, SETTINGS.subjects_of("cs"))
    return ConsumerLosses(SETTINGS, None, AsyncMock(), None, watch)


@virtual_time
async def test_a_continuing_loss_is_listed_once():
    """A stopped worker loses more events between any two updates of the record."""
    losses = _losses()
    await losses.update([_LOSS])
    losses.watch.losses = dict.fromkeys(["mailer", "other"], FoundLoss(listed(), None, 3))
    assert [it.subject for it in (*losses.problems, *losses.watch.problems())] == [
        "mailer",
        "other",
    ]


@virtual_time
async def test_a_loss_is_kept_while_its_own_worker_does_not_answer():
    losses = _losses()
    for silent, is_removed in (("mailer-2", False), ("temporary", True)):
        losses.watch.silent = [silent]
        for _ in range(5):
            losses.watch.passes += 1
            await losses.update([_LOSS])
        assert losses.store.remove.called == is_removed

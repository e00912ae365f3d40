"""`mnc workers` keeps working while a dead NATS server leaves some consumers without an answer."""

from types import SimpleNamespace

import pytest
from tests.unit.workers.listings import SETTINGS, glance

from mnc.commands.cli.worker_lookup import WorkerLookup
from mnc.errors import NatsUnavailableError
from mnc.workers.progress import Worker


def _lookup(monkeypatch, silent):
    notes = {"mnc.filter": "cs.users.{partition}.>", "mnc.count": "4"}
    known = glance(9, {"notes": notes})
    worker = Worker.of(known.subjects, known.partitions, {silent})
    watch = SimpleNamespace(workers=[worker], silent=[silent])
    monkeypatch.setattr(WorkerLookup, "run", lambda *_: watch)
    return WorkerLookup(SETTINGS, ["cs"], 1)


@pytest.mark.parametrize("silent", ["mailer-audit", "mailer-2026"])
def test_another_consumer_that_does_not_answer_is_only_mentioned(monkeypatch, capsys, silent):
    assert [it.state for it in _lookup(monkeypatch, silent).all()] == ["caught up"]
    assert f"don't answer: {silent}" in capsys.readouterr().err


def test_a_worker_can_be_repaired_while_another_consumer_does_not_answer(monkeypatch):
    assert _lookup(monkeypatch, "mailer-audit").named("mailer").state == "caught up"


@pytest.mark.parametrize("silent", ["mailer", "mailer-3"])
def test_a_worker_is_not_judged_by_a_part_of_its_consumers(monkeypatch, silent):
    lookup = _lookup(monkeypatch, silent)
    (worker,) = lookup.all()
    assert (worker.state, worker.diagnosis.split()[-1]) == ("unknown", silent)
    assert lookup.for_display().named("mailer") == worker
    with pytest.raises(NatsUnavailableError, match=silent):
        lookup.named("mailer")

"""`mnc workers` keeps working while a dead NATS server leaves some consumers without an answer."""

from types import SimpleNamespace

import pytest
from tests.unit.workers.listings import SETTINGS, glance

from mnc.cli.worker_lookup import WorkerLookup
from mnc.errors import NatsUnavailableError


def _lookup(monkeypatch, silent):
    watch = SimpleNamespace(workers=[glance(9, {})], silent=[silent])
    monkeypatch.setattr(WorkerLookup, "run", lambda *_: watch)
    return WorkerLookup(SETTINGS, ["cs"], 1)


def test_another_consumer_that_does_not_answer_is_only_mentioned(monkeypatch, capsys):
    lookup = _lookup(monkeypatch, "mailer-audit")
    assert lookup.all() == [lookup.named("mailer")]
    assert "don't answer: mailer-audit" in capsys.readouterr().err


@pytest.mark.parametrize("silent", ["mailer", "mailer-3"])
def test_a_worker_is_not_judged_by_a_part_of_its_consumers(monkeypatch, silent):
    lookup = _lookup(monkeypatch, silent)
    for find in (lookup.all, lambda: lookup.named("mailer")):
        with pytest.raises(NatsUnavailableError, match=silent):
            find()

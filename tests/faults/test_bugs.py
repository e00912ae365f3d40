"""A bug in mnc or in a library stops only the collection that triggers it."""

import pytest
from tests.support.soak import variants
from tests.support.waiting import wait_until

_DOCUMENT = "of-the-document"

# Python runs this at the start of the connector.
_BUGS = """
from pathlib import Path
from mnc.encode.subject import SubjectTemplate
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.nats.writers import CollectionWriter

DOCUMENT = {document!r}

def break_(owner, name, concerns):
    method = getattr(owner, name)
    def fail(self, *args, **kwargs):
        if Path({trigger!r}).read_text() == name and concerns(*args):
            raise RuntimeError(DOCUMENT)
        return method(self, *args, **kwargs)
    setattr(owner, name, fail)

break_(MongoChangeSource, "open", lambda names: any(it.collection == "users" for it in names))
break_(SubjectTemplate, "write", lambda _, collection, *others: collection == "users")
break_(CollectionWriter, "publish", lambda batch: batch.collection == "users" and batch.events)
break_(MongoCheckpointStore, "load_with_requests", lambda it: it.collection == "users")
break_(MongoCheckpointStore, "save", lambda it, _: it.collection == "users")
"""


@pytest.mark.parametrize("place", ["open", "publish", *variants("write", "load_with_requests")])
def test_an_unexpected_exception_stops_only_the_affected_collection(deploy, tmp_path, place):
    """`/readyz` names the collection, and no document data is logged.

    The collection catches up once the exception no longer occurs.
    """
    trigger = tmp_path / "trigger"
    trigger.write_text("")
    bugs = _BUGS.format(trigger=str(trigger), document=_DOCUMENT)
    (tmp_path / "sitecustomize.py").write_text(bugs)
    deployment = deploy(collections=["users", "movies"], PYTHONPATH=str(tmp_path))
    deployment.start_ready().terminate()  # so that both have a position
    trigger.write_text(place)
    connector = deployment.start()
    connector.has_bugs = True
    for number in range(5):
        deployment.db["users"].insert_one({"_id": f"{_DOCUMENT}-{number}"})
        deployment.db["movies"].insert_one({"_id": number})
    connector.wait_not_ready("users failed, next try in", timeout_s=20)
    connector.wait_not_ready("unexpected RuntimeError", timeout_s=20)
    wait_until(lambda: len(deployment.oracle.messages()) == 5, what="the other collection")
    wait_until(lambda: len(connector.reasons()) == 1, what="the other collection")
    (reason,) = connector.reasons()
    assert f"{deployment.database}.users " in reason
    trigger.write_text("")
    connector.wait_ready(timeout_s=45)
    said = connector.said()
    assert _DOCUMENT not in said
    assert said.count("Traceback (most recent call last)") <= 2  # the other one may have shared it
    deployment.finish(10)


def test_an_unexpected_exception_while_saving_checkpoints_leaves_mnc_ready(deploy, tmp_path):
    """The error is logged and no event is lost, because the stream also stores the position."""
    trigger = tmp_path / "trigger"
    trigger.write_text("save")
    bugs = _BUGS.format(trigger=str(trigger), document=_DOCUMENT)
    (tmp_path / "sitecustomize.py").write_text(bugs)
    deployment = deploy(collections=["users", "movies"], PYTHONPATH=str(tmp_path))
    connector = deployment.start_ready()
    connector.has_bugs = True
    for number in range(5):
        deployment.db["users"].insert_one({"_id": number})
        deployment.db["movies"].insert_one({"_id": number})
    (failing,) = connector.wait_for_log("checkpoint.failing")
    assert "unexpected RuntimeError" in failing["error"]
    assert "in fail" in failing["exception"]
    assert connector.reasons() == []
    trigger.write_text("")
    connector.wait_for_log("checkpoint.recovered")
    assert _DOCUMENT not in connector.said()
    deployment.finish(10)

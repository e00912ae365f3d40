"""Reloading nats-server's permissions, logins and limits while events flow."""

import random
from typing import NamedTuple

import pytest
from tests.injection.processes import freeze, thaw
from tests.support.servers import reload
from tests.support.soak import NIGHTLY, SOAK

NOTICED_S = 15
"""The deadline for `/readyz` to fail with the reason."""

READY_S = 45
"""A lane retries 15 to 30 s after a rejection."""

# The tests are the operator, who may do anything.
_CONFIG = """
max_payload: {max_payload}
accounts: {{
  A: {{
    jetstream: {jetstream}
    users: [
      {{user: operator, password: operator}}
      {{user: mnc, password: {password}, permissions: {{{permissions}}}}}
    ]
  }}
}}
no_auth_user: operator
"""


class Change(NamedTuple):
    """A server configuration, and what `/readyz` reports for it. `STREAM` is a placeholder."""

    says: tuple[str, ...]
    permissions: str = ""
    jetstream: str = "enabled"
    password: str = "mnc"  # noqa: S105 - of a server that lives for one test
    max_payload: int = 1024 * 1024

    def config(self, stream):
        return _CONFIG.format(**self._asdict()).replace("STREAM", stream)


NOTHING = Change(())


PERMIT = "grant this permission to the user that mnc logs in as"


def unpublishable(subjects):
    """Return a change that denies publishing to subjects with this prefix."""
    says = f"NATS denies publishing to {subjects}", PERMIT
    return Change(says, permissions=f'publish: {{deny: ["{subjects}>"]}}')


CHANGES = {
    "no answers": Change(
        ("NATS denies subscribing to _INBOX.>", PERMIT),
        permissions='subscribe: {deny: ["_INBOX.>"]}',
    ),
    "no events": unpublishable("STREAM."),
    "no events of one collection": unpublishable("STREAM.users."),
    "no markers": unpublishable("STREAM_position."),
    # The API is needed after a lost acknowledgement, and when a lane starts.
    "no API": unpublishable("$JS.API."),
    "no JetStream": Change(
        ("enable JetStream for the account that mnc logs in to",), jetstream="disabled"
    ),
    "another password": Change(
        ("authorization violation", "check NATS_USER"),
        password="another",  # noqa: S106 - of a server that lives for one test
    ),
    # The smallest events of the tests are below it.
    "max_payload": Change(("over the broker's max_payload", "raise max_payload"), max_payload=2000),
}


@pytest.mark.parametrize("rounds", [pytest.param(2, marks=NIGHTLY), pytest.param(20, marks=SOAK)])
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_revoked_nats_access_is_reported_and_loses_no_event(deploy, start_own_nats, change, rounds):
    """A reload of nats-server changes a permission, the password or a limit during writes.

    `/readyz` names the cause. Once the change is reverted, mnc catches up without a restart.
    """
    rng = random.Random(1)
    server = start_own_nats(extra_config=NOTHING.config(""))
    login = {"NATS_USER": "mnc", "NATS_PASSWORD": "mnc"}
    deployment = deploy(nats_server=server, NATS_ACK_TIMEOUT_S="1", NATS_OVERSIZE="stop", **login)
    stream = deployment.stream
    connector = deployment.start_ready()
    large_events = 0
    with deployment.writer(seed=1) as writer:
        for number in range(1, rounds + 1):
            connector.wait_for_more(50)  # a lane begins with a look at the stream
            print(f"{number} of {rounds}")
            reload(server, change.config(stream))
            if number % 2:
                freeze(server)
                connector.run_for(rng.uniform(1.5, 3))  # so that an answer is lost
                thaw(server)
                deployment.db.users.insert_one({"text": "x" * 3000})  # over the lower max_payload
                large_events += 1
                for words in change.says:
                    connector.wait_not_ready(words.replace("STREAM", stream), timeout_s=NOTICED_S)
            connector.run_for(rng.uniform(0, 3))
            reload(server, NOTHING.config(stream))
            connector.wait_ready(timeout_s=READY_S)
    deployment.finish(writer.events + large_events)
    assert len(connector.log("service.started")) == 1

"""Each incident of `incidents.py` is reported to the operator until it is repaired.

CI runs a sample. For the others, run `.ci/nightly_tests tests/faults/drill`.
"""

import time
from contextlib import contextmanager

import pytest
from tests.faults.drill.incidents import INCIDENTS
from tests.support.alerts import fired
from tests.support.soak import NIGHTLY
from tests.support.waiting import wait_until

from mnc.problems import KINDS

_ALERTS = {"critical": "MncCriticalProblem", "warning": "MncProblem"}

_WARNED_ONCE = {"oplog_ending", "oplog_overrun"}
"""No `resolved` notice follows the notice `history_ending`."""


def _eventually(condition, what):
    """Poll slowly, because most conditions start a command."""
    return wait_until(lambda: condition() or time.sleep(1), timeout_s=90, what=what)


def _alerts_about(code, scene):
    return {name for name, about in fired([scene.scrape()], scene.folder) if about == code}


@pytest.mark.short_timers(
    "problems",
    "notices",
    "leftover notices",
    "retries",
    "requests",
    "buckets",
    "watches",
    "rollups",
    "workers",
    "replicas",
)
@pytest.mark.parametrize(
    "incident",
    [
        pytest.param(it, id=it.play.__name__, marks=() if it.is_in_ci else NIGHTLY)
        for it in INCIDENTS
    ],
)
def test_an_incident_is_reported_to_the_operator_until_it_is_repaired(scene, incident):
    """An incident such as a full stream shows in the log, web UI, `mnc status` and `mnc check`.

    Depending on the incident, it also fails `/readyz`, fires a Prometheus alert, and is published
    as a notice on NATS.
    """
    code, severity = incident.code, KINDS[incident.code].severity

    def is_in_status():
        exit_code, lines = scene.status()
        return exit_code == (not incident.is_ready) and incident.says in lines.get(code, "")

    def is_in_check():
        exit_code, codes = scene.check()
        return exit_code == incident.check_fails and code in codes

    with contextmanager(incident.play)(scene):
        level = _eventually(lambda: scene.logged().get(code), "the log")
        assert level == ("error" if severity == "critical" else "warning")
        _eventually(lambda: code in scene.web_ui(), "the web UI")
        _eventually(is_in_status, "mnc status")
        _eventually(lambda: bool(scene.instance.reasons()) != incident.is_ready, "/readyz")
        assert _alerts_about(code, scene) == {*filter(None, [_ALERTS.get(severity)])}
        _eventually(is_in_check, "mnc check")
        if incident.has_notice:
            _eventually(lambda: {code, incident.may_begin_as} & scene.notices(), "a notice")
    _eventually(lambda: not scene.web_ui() and not scene.logged(), "the repair")
    _eventually(lambda: scene.status() == (0, {}), "mnc status to clear")
    _eventually(lambda: scene.check() == (0, set()), "mnc check to clear")
    _eventually(lambda: not _alerts_about(code, scene), "the alert to clear")
    if incident.has_notice and code not in _WARNED_ONCE:
        _eventually(
            lambda: not {code, incident.may_begin_as} & scene.notices(), "a notice of the repair"
        )

"""Evaluate the shipped alerts on the scrapes of real instances, with promtool."""

import json
import re
import shutil
import subprocess

from generate.monitoring.files import FOLDER
from tests.support.missing import require_program

_HELD_S = 1200
"""For how long the last scrape is repeated, which is longer than the `for` of any alert of mnc."""

_UNUSED = re.compile(r"mnc_(ack|batch|event_loop)_|\w+_created")
"""The series that no alert reads, or that measure the test machine."""


def scrape(instance, name):
    """Return an instance's series as Prometheus would store them."""
    target = f'job="mnc",instance="{name}"'
    lines = re.findall(r"(?m)^(mnc_\w+)(?:{(.*)})? (\S+)$", instance.get("/metrics").text)
    return {f"up{{{target}}}": 1} | {
        f"{metric}{{{target},{labels}}}": min(float(value), 1e15)
        for metric, labels, value in lines
        if not _UNUSED.match(metric)
    }


def fired(scrapes, folder, *, interval_s=15):
    """Return the name and the code of each alert that fires if the last scrape stays as it is."""
    promtool = require_program("promtool")
    series = []
    for name in {name for it in scrapes for name in it}:
        values = " ".join(f"{it[name]:f}" if name in it else "stale" for it in scrapes)
        held = f"+0x{_HELD_S // interval_s}" if name in scrapes[-1] else ""
        series.append({"series": name, "values": values + held})
    span = f"{len(scrapes) * interval_s + _HELD_S}s"
    ever = f'max by (alertname, code) (max_over_time(ALERTS{{alertstate="firing"}}[{span}]))'
    test = {
        "interval": f"{interval_s}s",
        "input_series": series,
        "promql_expr_test": [{"expr": ever, "eval_time": span, "exp_samples": []}],
    }
    shutil.copy(FOLDER / "rules.yaml", folder)
    (folder / "test.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": [test]}))
    command = [promtool, "test", "rules", "test.yaml"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr  # promtool lists the alerts as the unexpected result
    found = set(re.findall(r'alertname="(\w+)"(?:, code="(\w+)")?', output))
    assert bool(found) == bool(done.returncode), output
    return found

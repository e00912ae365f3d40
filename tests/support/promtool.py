"""Test alerting rules with `promtool test rules`."""

import json
import subprocess

from generate.monitoring.alerts import groups as shipped_groups
from tests.support.missing import require_program


def alert_test(alert, fires, about, at, series):
    """Return a test that exactly one alert that matches `alert` is firing `at`, or none."""
    expected = {
        "expr": f'count(ALERTS{{alertname=~"{alert}", alertstate="firing"}})',
        "eval_time": at,
        "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
    }
    return {
        "name": f"{alert}: {about}",
        "interval": "15s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [expected],
    }


def evaluate(tests, folder, groups=None):
    """Assert that the tests pass with these groups of rules, or else with the shipped ones."""
    promtool = require_program("promtool")
    (folder / "rules.yaml").write_text(json.dumps({"groups": groups or shipped_groups()}))
    suite = {"rule_files": ["rules.yaml"], "tests": tests}
    (folder / "tests.yaml").write_text(json.dumps(suite))
    command = [promtool, "test", "rules", "tests.yaml"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr

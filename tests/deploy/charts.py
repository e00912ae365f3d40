"""Helpers that render the Helm chart."""

import json
import shutil

import yaml
from generate.helm_chart import FOLDER
from tests.deploy.checkout import output_of
from tests.support.missing import require_program


def templated(values, folder, *options, release="mnc", chart=FOLDER):
    """Return the manifests that Helm renders with these values; skip the test without Helm."""
    require_program("helm")
    path = folder / "values.yaml"
    path.write_text(json.dumps(values, ensure_ascii=False))
    options = ("--values", str(path), "--kube-version", "1.31", *options)
    text = output_of("helm", "template", release, str(chart), *options)
    return list(yaml.safe_load_all(text))


def sink_container(values, folder, **options):
    """Return the container of the sink, which is enabled with these values."""
    manifests = templated({"postgresSink": {"enabled": True, **values}}, folder, **options)
    (deployment,) = [item for item in manifests if item["kind"] == "Deployment"]
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    return container


def chart_without_sink(folder):
    """Copy the chart to a folder, without the sink's template and values."""
    chart = shutil.copytree(FOLDER, folder / "chart-without-sink")
    (chart / "templates" / "postgres-sink.yaml").unlink()
    values = yaml.safe_load((chart / "values.yaml").read_text())
    del values["postgresSink"]
    (chart / "values.yaml").write_text(yaml.safe_dump(values))
    return chart

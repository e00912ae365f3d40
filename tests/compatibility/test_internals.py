"""`.scripts/compatibility` selects the last release's black-box tests, and omits internal ones."""

import pytest
from tests.compatibility.internals import depends_on_internals

_HELPERS = """
import subprocess
from pathlib import Path

VALUES = (Path(__file__).parent / "values.yaml").read_text()

class Connector:
    def start(self):
        subprocess.Popen("mnc")
"""

_SCRIPT = """
import subprocess
import sys
from mnc.cluster.storage import Storage

FOLDER = __file__

def start_script():
    subprocess.Popen([sys.executable, __file__])

def start_module():
    subprocess.Popen(["python", "-m", "script"])

def start_server():
    subprocess.Popen("nats-server")

if __name__ == "__main__":
    Storage()
"""

_CONSUMER = """
import sys
from mnc.embedded.servers import ServerProcess
from mnc_client import work

def start_consumer():
    ServerProcess([sys.executable, __file__])

if __name__ == "__main__":
    work()
"""

_IMPORTS = """
import sys
import helpers
import mnc_client
from consumer import start_consumer
from generate.helm_chart import files
from helpers import VALUES, Connector
from mnc.cli import run
from mnc.config import load_settings
from mnc.encode.event import Encoder
from mnc_client import follow
from script import FOLDER, start_module, start_script, start_server
"""


@pytest.mark.parametrize(
    ("body", "is_internal"),
    [
        ("Connector()", False),
        ("helpers.Connector()", False),
        ("Connector(Encoder())", False),
        ("run(['status'])", False),
        ("follow()", False),
        ("assert VALUES", False),
        ("start_consumer()", False),
        ("start_server(FOLDER)", False),
        ("follow(monkeypatch.setattr('mnc_client.QUIET_S', 1))", False),
        ("run(monkeypatch.setattr(helpers, 'VALUES', ''))", False),
        ("run(load_settings(VALUES))", False),
        ("load_settings(VALUES)", True),
        ("Encoder()", True),
        ("start_script()", True),
        ("start_module()", True),
        ("follow(monkeypatch.setattr('mnc_client._PULL_MESSAGES', 1))", True),
        ("mnc_client._Audit()", True),
        ("run(monkeypatch.setattr('mnc.cli.status.LIMIT', 1))", True),
        ("run(monkeypatch.setattr(Encoder, 'encode', None))", True),
        ("assert VALUES == files()", True),
        ("Connector('from mnc.nats.stream import JetStream')", True),
        ("run(sys.modules.pop('mnc.cli.serve'))", True),
    ],
)
def test_a_test_counts_as_internal_by_what_it_and_its_helpers_use(body, is_internal, tmp_path):
    """Tests are classified as black-box or internal by analysing their source code.

    `.scripts/compatibility` runs the last release's tests against the current code. It leaves out
    internal tests, such as those that patch mnc's modules, because a harmless refactoring could
    break them.
    """
    (tmp_path / "helpers.py").write_text(_HELPERS)
    (tmp_path / "consumer.py").write_text(_CONSUMER)
    (tmp_path / "script.py").write_text(_SCRIPT)
    (tmp_path / "example.py").write_text(f"{_IMPORTS}\ndef test(): {body}")
    assert depends_on_internals(tmp_path, ["example.test"]) is is_internal

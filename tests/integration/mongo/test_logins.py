"""Logins to MongoDB without a password: AWS IAM, and OIDC in Azure, Google Cloud and Kubernetes.

The server's part is `tests.support.login_server`, and AWS is a server on this machine. Azure and
Google Cloud give their tokens only to their own machines, so there the tests end at pymongo's
settings.
"""

import json
import sys

import pytest
import trio
from tests.integration.checking import run_check
from tests.support.http_server import http_server
from tests.support.login_server import aws_login, login_server, token_login

from mnc.config.change_streams import CaptureOptions
from mnc.errors import ConfigError, SourceRefusedError, SourceUnavailableError
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.login import explain_login
from mnc.mongo.read.change_stream import MongoChangeSource

_TIMEOUT_S = 30

_KEY, _SECRET, _SESSION = "AKIAMNC", "hunter2", "hunter2-session"


@pytest.fixture
def aws(monkeypatch, tmp_path):
    """Give an IAM role to this process, as ECS and EKS do, but from a server on this machine.

    Nothing else is asked for credentials: neither files nor the address of AWS's own machines.
    """
    status = [200]

    role = {"AccessKeyId": _KEY, "SecretAccessKey": _SECRET, "Token": _SESSION}
    answer = json.dumps({**role, "Expiration": "2099-01-01T00:00:00Z"}).encode()
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE", "AWS_ROLE_ARN"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "none"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "none"))
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    with http_server(lambda _: (status[0], answer)) as url:
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{url}/role")
        yield status


async def _read(uri):
    with trio.fail_after(_TIMEOUT_S):
        connection = MongoConnection(uri, app_name="test")
        try:
            return await MongoChangeSource(connection, options=CaptureOptions()).current_token()
        finally:
            await connection.close()


async def test_a_role_in_aws_is_enough(mongod, database, aws):
    """Its keys change every few hours, so they can't be in a setting."""
    with login_server(mongod.port, aws_login(_KEY)) as server:
        assert await _read(server.uri_of(database, "authMechanism=MONGODB-AWS"))
        assert server.logins > 0


async def test_a_role_that_mongodb_does_not_know_is_explained(mongod, database, aws):
    """A user for the role is easily forgotten."""
    with (
        login_server(mongod.port, aws_login("another")) as server,
        pytest.raises(SourceRefusedError, match="rejects the login with AWS IAM; create a user"),
    ):
        await _read(server.uri_of(database, "authMechanism=MONGODB-AWS"))


async def test_a_missing_role_is_explained(mongod, database, aws):
    """Nobody should look for the fault in MongoDB."""
    aws[0] = 404
    with (
        login_server(mongod.port, aws_login(_KEY)) as server,
        pytest.raises(SourceUnavailableError, match="AWS gives this process no credentials"),
    ):
        await _read(server.uri_of(database, "authMechanism=MONGODB-AWS"))


_KUBERNETES = "authMechanism=MONGODB-OIDC&authMechanismProperties=ENVIRONMENT:k8s"


async def test_the_token_of_a_pod_is_enough(mongod, database, monkeypatch, tmp_path):
    """Kubernetes writes it to a file, and renews it there."""
    token = tmp_path / "token"
    monkeypatch.setenv("AZURE_FEDERATED_TOKEN_FILE", str(token))
    with login_server(mongod.port, token_login("ey.hunter2")) as server:
        uri = server.uri_of(database, _KUBERNETES)
        with pytest.raises(SourceUnavailableError, match=f"no token for .*{token}"):
            await _read(uri)
        token.write_text("ey.other")
        with pytest.raises(SourceRefusedError, match="rejects the login with OIDC"):
            await _read(uri)
        token.write_text("ey.hunter2")
        assert await _read(uri)
        assert server.logins > 0


def test_no_token_is_shown():
    """Pymongo quotes what a cloud has answered, and the log is read by many."""
    said = ValueError("Azure IMDS response must contain expires_in, but was {ey.hunter2}.")
    error = explain_login("MONGODB-OIDC", said)
    assert "must contain expires_in" in str(error)
    assert "hunter2" not in str(error)


@pytest.mark.parametrize("environment", ["azure", "gcp"])
def test_tokens_of_clouds_can_be_asked_for(environment):
    """Only their machines get one, so nothing is asked here."""
    properties = f"ENVIRONMENT:{environment},TOKEN_RESOURCE:api%3A%2F%2Fmnc"
    MongoConnection(
        f"mongodb://h/shop?authMechanism=MONGODB-OIDC&authMechanismProperties={properties}",
        app_name="test",
    )


@pytest.mark.parametrize(
    ("options", "module", "said"),
    [
        ("authMechanism=MONGODB-AWS", "pymongo_auth_aws", "pip install 'mnc[aws]'"),
        ("authMechanism=GSSAPI", "kerberos", "pip install 'pymongo[gssapi]'"),
        ("authMechanism=MONGODB-OIDC", "", "authMechanismProperties=ENVIRONMENT:k8s"),
    ],
)
def test_what_a_login_lacks_is_said_at_the_start(monkeypatch, options, module, said):
    """Otherwise, MongoDB would seem to be away."""
    monkeypatch.setitem(sys.modules, module, None)
    user = "ada@" if "GSSAPI" in options else ""
    with pytest.raises(ConfigError) as caught:
        MongoConnection(f"mongodb://{user}h/shop?{options}", app_name="test")
    assert said in str(caught.value)
    checked = run_check({"MONGO_URI": f"mongodb://{user}h/shop?{options}"})
    assert checked.code == 2
    assert said in checked.stderr

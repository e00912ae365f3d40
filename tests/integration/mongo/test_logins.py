"""Passwordless logins to MongoDB: AWS IAM, and OIDC in Azure, Google Cloud and Kubernetes.

`tests.support.login_server` fakes MongoDB's side of the login, and a local HTTP server fakes AWS.
Azure and Google Cloud issue tokens only to their own machines, so their tests replace the function
with which pymongo requests a token.
"""

import json
import sys
from urllib.parse import unquote

import pytest
import trio
from tests.integration.checking import run_check
from tests.support.http_server import http_server
from tests.support.login_server import aws_login, login_server, token_login

from mnc.config.change_streams import CaptureOptions
from mnc.errors import ConfigError, SourceRefusedError, SourceUnavailableError
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.login import explain_login

_TIMEOUT_S = 30

_KEY, _SECRET, _SESSION = "AKIAMNC", "hunter2", "hunter2-session"


@pytest.fixture
def aws(monkeypatch, tmp_path):
    """Give this process an IAM role, as ECS and EKS do, but from a local server.

    The other sources of credentials, AWS's files and the EC2 metadata service, are disabled.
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


async def test_an_aws_iam_role_logs_in_without_configured_keys(mongod, database, aws):
    """A role's keys rotate every few hours, so they can't be stored in a setting."""
    with login_server(mongod.port, aws_login(_KEY)) as server:
        assert await _read(server.uri_of(database, "authMechanism=MONGODB-AWS"))
        assert server.logins > 0


async def test_an_iam_role_without_a_mongodb_user_is_reported_with_the_fix(mongod, database, aws):
    """Creating a MongoDB user for the role is a step that is easy to miss."""
    with (
        login_server(mongod.port, aws_login("another")) as server,
        pytest.raises(SourceRefusedError, match="rejects the login with AWS IAM; create a user"),
    ):
        await _read(server.uri_of(database, "authMechanism=MONGODB-AWS"))


async def test_missing_aws_credentials_are_reported_as_an_aws_problem(mongod, database, aws):
    """A generic login error would send the operator looking for the fault in MongoDB."""
    aws[0] = 404
    with (
        login_server(mongod.port, aws_login(_KEY)) as server,
        pytest.raises(SourceUnavailableError, match="this process has no AWS credentials"),
    ):
        await _read(server.uri_of(database, "authMechanism=MONGODB-AWS"))


_KUBERNETES = "authMechanism=MONGODB-OIDC&authMechanismProperties=ENVIRONMENT:k8s"


async def test_a_kubernetes_service_account_token_logs_in_with_oidc(
    mongod, database, monkeypatch, tmp_path
):
    """The token is read from a file. A missing file and a wrong token give different errors."""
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


def test_an_oidc_login_error_does_not_contain_the_token():
    """The pymongo error quotes the cloud provider's response, which must not reach the log."""
    said = ValueError("Azure IMDS response must contain expires_in, but was {ey.hunter2}.")
    error = explain_login("MONGODB-OIDC", said)
    assert "must contain expires_in" in str(error)
    assert "hunter2" not in str(error)


@pytest.mark.parametrize("environment", ["azure", "gcp"])
async def test_a_token_from_azure_or_google_cloud_logs_in_with_oidc(
    mongod, database, monkeypatch, environment
):
    """The token is requested for the TOKEN_RESOURCE in MONGO_URI."""
    resources = set()

    def issue_token(resource, *_):
        resources.add(unquote(resource))
        return {"access_token": "ey.hunter2", "expires_in": 3600}

    monkeypatch.setattr(f"pymongo.auth_oidc_shared._get_{environment}_response", issue_token)
    properties = f"ENVIRONMENT:{environment},TOKEN_RESOURCE:api%3A%2F%2Fmnc"
    options = f"authMechanism=MONGODB-OIDC&authMechanismProperties={properties}"
    with login_server(mongod.port, token_login("ey.hunter2")) as server:
        assert await _read(server.uri_of(database, options))
        assert server.logins > 0
    assert resources == {"api://mnc"}


@pytest.mark.parametrize(
    ("options", "module", "said"),
    [
        ("authMechanism=MONGODB-AWS", "pymongo_auth_aws", "pip install 'mnc[aws]'"),
        ("authMechanism=GSSAPI", "kerberos", "pip install 'pymongo[gssapi]'"),
        ("authMechanism=MONGODB-OIDC", "", "authMechanismProperties=ENVIRONMENT:k8s"),
    ],
)
def test_a_package_or_option_missing_for_an_auth_mechanism_is_reported_at_startup(
    monkeypatch, options, module, said
):
    """Without the check at startup, the failure would look like a MongoDB outage."""
    monkeypatch.setitem(sys.modules, module, None)
    user = "ada@" if "GSSAPI" in options else ""
    with pytest.raises(ConfigError) as caught:
        MongoConnection(f"mongodb://{user}h/shop?{options}", app_name="test")
    assert said in str(caught.value)
    checked = run_check({"MONGO_URI": f"mongodb://{user}h/shop?{options}"})
    assert checked.code == 2
    assert said in checked.stderr

"""URIs, logins and TLS are checked at the start, and secrets are never shown."""

import json
import subprocess
import sys
import traceback
from itertools import combinations

import nkeys
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.credentials import Operator, UserKey

from mnc.config import load_settings, mask_credentials
from mnc.config.credentials import mask_uri, mongo_database
from mnc.errors import ConfigError
from mnc.nats_login.nkeys import split_creds
from mnc.nats_login.urls import nats_servers, split_nats_login

_ANY_SEED = "SU" + "A" * 56


@pytest.mark.parametrize(
    ("uri", "database"),
    [
        ("mongodb://h/shop", "shop"),
        ("mongodb://h:27017/shop?replicaSet=rs0", "shop"),
        ("mongodb://a:1,b:2,c/shop", "shop"),
        ("mongodb://user:p%40ss%2Fword@a,b/shop?authSource=admin", "shop"),
        ("mongodb://user@corp:pass@h/shop", "shop"),
        ("mongodb://[::1]:27017,127.0.0.1/shop", "shop"),
        ("mongodb://h/caf%C3%A9", "café"),
        ("mongodb://h/a%40b", "a@b"),
        ("mongodb+srv://user:pass@cluster.example.org/shop?w=majority", "shop"),
        ("mongodb://h/shop?x=/?@", "shop"),
        ("mongodb://h", ""),
        ("mongodb://h/", ""),
        ("mongodb://h?x=y", ""),
        ("mongodb://h/admin", ""),
    ],
)
def test_the_database_name_is_extracted_from_a_mongo_uri(uri, database):
    """The URI may have several hosts, escaped credentials, and options."""
    assert mongo_database(uri) == database


@pytest.mark.parametrize(
    "uri",
    [
        "",
        "h/shop",
        "http://h/shop",
        "mongodb://",
        "mongodb:///shop",
        "mongodb://a,,b/shop",
        "mongodb://h:0/shop",
        "mongodb://h:65536/shop",
        "mongodb://h:x/shop",
        "mongodb://[::1/shop",
        "mongodb://h/a.b",
        "mongodb://localhost:27017/a@b",
        "mongodb+srv://a,b/shop",
        "mongodb+srv://a:27017/shop",
    ],
)
def test_an_invalid_mongo_uri_is_rejected(uri):
    """A URI without a scheme or hosts, or with an invalid database name, is rejected."""
    with pytest.raises(ValueError, match=r"."):
        mongo_database(uri)


@pytest.mark.parametrize(
    ("urls", "servers"),
    [
        ("nats://h", ("nats://h",)),
        (" nats://h:4222 ,tls://u:p@i:4223,", ("nats://h:4222", "tls://u:p@i:4223")),
        ("nats://token@[::1]:4222", ("nats://token@[::1]:4222",)),
        ("localhost:4222,NATS://h:4222", ("nats://localhost:4222", "nats://h:4222")),
        ("u:p@h:4222", ("nats://u:p@h:4222",)),
        ("localhost,nats.example.org", ("nats://localhost", "nats://nats.example.org")),
        ("127.0.0.1", ("nats://127.0.0.1",)),
        ("nats://h/", ("nats://h/",)),
        ("ws://h,wss://u:p@i/nats/eu-1", ("ws://h", "wss://u:p@i/nats/eu-1")),
    ],
)
def test_nats_urls_are_split(urls, servers):
    """A list of NATS URLs is split at its commas."""
    assert nats_servers(urls) == servers


@pytest.mark.parametrize(
    "urls",
    [
        "",
        ",",
        "eyJ0eXAiOiJKV1Qi.eyJqdGkiOiJ.c2lnbmF0dXJl",
        "http://h",
        "ws://h,nats://h",
        "ws://u:p/w@h",
        "nats://",
        "nats://h:x",
        "nats://h:0",
        "wss://u:12?a=b@h",
        "nats://u:p#w@h",
        "nats://h h",
    ],
)
def test_an_invalid_nats_url_is_rejected(urls):
    """Each entry must be a server URL, and WebSocket URLs can't be mixed with plain NATS URLs."""
    with pytest.raises(ValueError, match="server"):
        nats_servers(urls)


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("mongodb://user:pass@h/db", "mongodb://***@h/db"),
        ("lost nats://token@h:1,tls://u:p@i:2!", "lost nats://***@h:1,tls://***@i:2!"),
        ("mongodb://u:p@ss@h/db", "mongodb://***@h/db"),
        ("mongodb://u:p/w@h/db", "mongodb://***@h/db"),
        ("at http://h/x by me@example.org", "at http://h/x by me@example.org"),
        ('{"url": "http://h", "by": "me@h"}', '{"url": "http://h", "by": "me@h"}'),
        ("no uri: a@b", "no uri: a@b"),
        (f"SEED-----\\n{_ANY_SEED}\\n------END", "SEED-----\\n***\\n------END"),
    ],
)
def test_only_credentials_are_masked(text, masked):
    """A URI's scheme, hosts and path stay readable, and so does ordinary text."""
    assert mask_credentials(text) == masked


_PASSWORDS = st.text(st.characters(exclude_categories=["C", "Z"], exclude_characters='"'))


@given(password=_PASSWORDS, before=st.text(), after=st.text())
def test_no_password_survives_masking(password, before, after):
    """Random passwords in a URI are masked, both in plain text and inside JSON."""
    secret = f"<{password}>"
    text = f"{before} mongodb://user:{secret}@host/db {after}"
    if secret not in before + after:
        assert secret not in mask_credentials(text)
        assert secret not in json.loads(mask_credentials(json.dumps([text])))[0]


def test_masking_takes_linear_time():
    """A very long, pathological log line must not stall the process.

    Linear masking needs a fraction of a second for these lines, and quadratic masking needs hours.
    The child process has a limit on CPU time, which doesn't depend on the machine's load.
    """
    script = r"""
import resource
from mnc.config.credentials import mask_credentials
resource.setrlimit(resource.RLIMIT_CPU, (20, 20))
for part in ("://", "://a", "\\", "\\://", "a", "@", '\\"', "://@", "SU"):
    mask_credentials("mongodb://" + part * 300_000)
"""
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 0


@pytest.mark.parametrize(
    ("uri", "shown"),
    [
        ("mongodb://h:27017,i/shop", "mongodb://h:27017,i/shop"),
        ("mongodb://u:p@h/shop?tlsCertificateKeyFilePassword=p", "mongodb://***@h/shop?***"),
        ("mongodb://u:x://y@h/shop", "mongodb://***@h/shop"),
        ('mongodb://u:"p @h/shop', "mongodb://***@h/shop"),
        ("mongodb://u:12?x@h/shop", "mongodb://***"),
        ("nats://a:1,tls://b", "nats://a:1,tls://b"),
        ("nats://u:p@a,nats://u:p@b", "nats://***@b"),
    ],
)
def test_only_hosts_and_path_of_a_uri_are_shown(uri, shown):
    """Query options are masked along with the credentials, because they may contain passwords."""
    assert mask_uri(uri) == shown


_REQUIRED = {"MONGO_URI": "mongodb://u:hunter2@h/shop", "MONGO_WATCH_COLLECTIONS": "users"}
_SEED = UserKey().seed

_LOGINS = {
    "NATS_CREDS_FILE": {"NATS_CREDS_FILE": "/etc/nats/user.creds"},
    "NATS_NKEY_SEED": {"NATS_NKEY_SEED": _SEED},
    "NATS_USER": {"NATS_USER": "mnc", "NATS_PASSWORD": "hunter2"},
    "NATS_TOKEN": {"NATS_TOKEN": "hunter2"},
    "NATS_SERVER_URL": {"NATS_SERVER_URL": "nats://mnc:hunter2@h"},
}


def _load(**variables):
    return load_settings(_REQUIRED | variables)


def _problem(**variables):
    with pytest.raises(ConfigError) as caught:
        _load(**variables)
    assert caught.value.__context__ is None
    return str(caught.value)


@pytest.mark.parametrize(("one", "other"), list(combinations(_LOGINS, 2)))
def test_configuring_two_nats_authentication_methods_is_rejected(one, other):
    """The error names both settings."""
    problem = _problem(**_LOGINS[one], **_LOGINS[other])
    assert one in problem
    assert other in problem
    assert "is set too" in problem


@pytest.mark.parametrize(
    ("given", "missing"),
    [
        ({"NATS_USER": "mnc"}, "NATS_PASSWORD"),
        ({"NATS_PASSWORD": "hunter2"}, "NATS_USER"),
        ({"NATS_TLS_CERT_FILE": "/cert.pem"}, "NATS_TLS_KEY_FILE"),
        ({"NATS_TLS_KEY_FILE": "/key.pem"}, "NATS_TLS_CERT_FILE"),
    ],
)
def test_incomplete_nats_credentials_are_rejected(given, missing):
    """A user needs a password, and a certificate needs its key."""
    problem = _problem(**given)
    assert missing in problem
    assert next(iter(given)) in problem
    assert "hunter2" not in problem


@pytest.mark.parametrize(
    "seed",
    [
        "SU",
        _SEED.lower(),
        _SEED + "A",
        _SEED[:-1] + ("A" if _SEED[-1] != "A" else "Q"),
        _SEED[:20] + ("B" if _SEED[20] != "B" else "C") + _SEED[21:],
        UserKey(nkeys.PREFIX_BYTE_ACCOUNT).seed,
        UserKey().public,
    ],
    ids=["short", "lower", "long", "last", "middle", "account", "public"],
)
def test_an_invalid_nkey_seed_is_rejected(seed):
    """The error names the setting, but doesn't reveal the seed."""
    problem = _problem(NATS_NKEY_SEED=seed)
    assert problem.startswith("NATS_NKEY_SEED: ")
    assert seed not in problem or seed == "SU"


@pytest.mark.parametrize(
    "variable", ["NATS_NKEY_SEED_FILE", "NATS_PASSWORD_FILE", "NATS_TOKEN_FILE"]
)
@pytest.mark.parametrize(
    "secret", [_SEED, "hunter2", f"x/\n{_SEED}"], ids=["seed", "password", "lines"]
)
def test_a_secret_given_instead_of_a_file_path_is_not_revealed(variable, secret):
    """A user may put the password itself into NATS_PASSWORD_FILE by mistake."""
    problem = _problem(**{variable: secret})
    assert problem.startswith(f"{variable}: can't read the file that the setting names")
    assert secret not in problem


def test_printing_the_settings_reveals_no_secret():
    """Neither `str` nor `repr` nor a dump of the settings has a password, a token or a seed."""
    for login in _LOGINS.values():
        settings = _load(**login)
        shown = f"{settings} {settings!r} {settings.model_dump()} {settings.model_dump_json()}"
        assert "hunter2" not in shown
        assert _SEED not in shown


_CREDS = Operator().creds()


@pytest.mark.parametrize(
    "text",
    [_CREDS, _CREDS.replace("\n", "\r\n"), f"\n# mine\n{_CREDS}\n"],
    ids=["plain", "windows", "comment"],
)
def test_the_jwt_and_the_seed_are_extracted_from_a_creds_file(text):
    """Comments and Windows line endings are tolerated."""
    jwt, seed = split_creds(text)
    assert jwt in _CREDS.splitlines()
    assert seed in _CREDS.splitlines()


@pytest.mark.parametrize(
    ("text", "lacks"),
    [
        ("", "NATS USER JWT"),
        ("/etc/nats/user.creds", "NATS USER JWT"),
        (_CREDS.replace("NATS USER JWT", "NATS ACCOUNT JWT"), "NATS USER JWT"),
        (_CREDS.replace(".", ""), "NATS USER JWT"),
        (_CREDS[: _CREDS.index("------END NATS")], "NATS USER JWT"),
        (_CREDS[: _CREDS.index("-----BEGIN USER")], "USER NKEY SEED"),
        (_CREDS.replace(split_creds(_CREDS)[1], UserKey().public), "USER NKEY SEED"),
    ],
    ids=["empty", "path", "account", "no JWT", "cut JWT", "cut seed", "public key"],
)
def test_an_invalid_creds_file_is_rejected(text, lacks):
    """The error names the missing section, and doesn't reveal the seed."""
    with pytest.raises(ValueError, match=lacks) as caught:
        split_creds(text)
    shown = "".join(traceback.format_exception(caught.value))
    assert split_creds(_CREDS)[1] not in shown


@pytest.mark.parametrize(
    ("servers", "bare", "login"),
    [
        (["nats://h:1", "tls://i"], ["nats://h:1", "tls://i"], None),
        (["nats://u:p@h"], ["nats://h"], ("u", "p")),
        (["wss://u:p@h/nats"], ["wss://h/nats"], ("u", "p")),
        (["nats://u:p%40%2F%25@h"], ["nats://h"], ("u", "p@/%")),
        (["nats://t%3Ak@h", "nats://i"], ["nats://h", "nats://i"], ("t:k", None)),
        (["nats://u:p@h", "nats://u:p@[::1]:2"], ["nats://h", "nats://[::1]:2"], ("u", "p")),
    ],
)
def test_credentials_are_extracted_from_nats_urls(servers, bare, login):
    """Credentials in one URL apply to all servers in the list."""
    assert split_nats_login(servers) == (bare, login)

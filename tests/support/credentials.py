"""Credentials for tests: nkeys, JWTs signed by an operator, and certificates."""

import base64
import hashlib
import json
import os
import time
from dataclasses import dataclass
from pathlib import Path

import nkeys
import trustme
from tests.support.waiting import HANG_S

_UNLIMITED = -1
_CONNECTING = dict.fromkeys(["subs", "data", "payload", "conn", "leaf"], _UNLIMITED)
_SHARING = {"imports": _UNLIMITED, "exports": _UNLIMITED, "wildcards": True}
_STORING = dict.fromkeys(["mem_storage", "disk_storage", "streams", "consumer"], _UNLIMITED)


class UserKey:
    """An nkey; a user's, unless another prefix is given."""

    def __init__(self, prefix=nkeys.PREFIX_BYTE_USER):
        seed = nkeys.encode_seed(os.urandom(32), prefix)
        self.seed = seed.decode()
        self._pair = nkeys.from_seed(bytearray(seed))
        self.public = self._pair.public_key.decode()

    def sign(self, data):
        return self._pair.sign(data)


class Operator:
    """An operator with one account that may use JetStream, as `nsc` would set it up."""

    def __init__(self):
        self._key = UserKey(nkeys.PREFIX_BYTE_OPERATOR)
        self._account = UserKey(nkeys.PREFIX_BYTE_ACCOUNT)
        self._system = UserKey(nkeys.PREFIX_BYTE_ACCOUNT)

    def server_config(self, tiers=None):
        """`tiers` gives the account limits for each number of replicas, such as `R1`."""
        limits = {**_CONNECTING, **_SHARING}
        storing = _STORING if tiers is None else {"tiered_limits": tiers}
        account = {"type": "account", "limits": {**limits, **storing}}
        system = {"type": "account", "limits": limits}
        return f"""
            operator: {_jwt(self._key, self._key, {"type": "operator"})}
            resolver: MEMORY
            system_account: {self._system.public}
            resolver_preload: {{
                {self._account.public}: {_jwt(self._key, self._account, account)}
                {self._system.public}: {_jwt(self._key, self._system, system)}
            }}
        """

    def creds(self, *, expires_at_s=None):
        """Return the content of a .creds file for a new user of the account."""
        user = UserKey()
        claims = {"type": "user", "subs": _UNLIMITED, "data": _UNLIMITED, "payload": _UNLIMITED}
        jwt = _jwt(self._account, user, claims, expires_at_s=expires_at_s)
        return (
            f"-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\n"
            "************************* IMPORTANT *************************\n"
            f"-----BEGIN USER NKEY SEED-----\n{user.seed}\n------END USER NKEY SEED------\n"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificates:
    cert: Path
    key: Path

    def in_one_file(self):
        """Write the key and the certificate to one file, as MongoDB expects; return its path."""
        path = self.cert.with_suffix(".both.pem")
        path.write_text(self.cert.read_text() + self.key.read_text())
        return path

    def server_config(self, ca, *more):
        files = [f'cert_file: "{self.cert}"', f'key_file: "{self.key}"', f'ca_file: "{ca}"']
        patience = f"timeout: {HANG_S}"  # by default, a handshake may only take two seconds
        return f"tls {{ {', '.join([*files, patience, *more])} }}\n"


class Authority:
    def __init__(self, folder):
        folder.mkdir()
        self._folder = folder
        self._ca = trustme.CA()
        self.path = folder / "ca.pem"
        self._ca.cert_pem.write_to_path(self.path)

    def issue(self, name, **options):
        """Make a certificate for a host, an address or, with an @ in it, a client."""
        made = self._ca.issue_cert(name, **options)
        paths = Certificates(cert=self._folder / f"{name}.pem", key=self._folder / f"{name}.key")
        made.cert_chain_pems[0].write_to_path(paths.cert)
        made.private_key_pem.write_to_path(paths.key)
        return paths


def _jwt(issuer, subject, claims, *, expires_at_s=None):
    body = {
        "iat": int(time.time()),
        "iss": issuer.public,
        "sub": subject.public,
        "nats": {"version": 2, **claims},
    }
    if expires_at_s is not None:
        body["exp"] = int(expires_at_s)
    digest = hashlib.sha256(json.dumps(body).encode()).digest()
    body["jti"] = base64.b32encode(digest).rstrip(b"=").decode()
    signed = f"{_encoded({'typ': 'JWT', 'alg': 'ed25519-nkey'})}.{_encoded(body)}"
    return f"{signed}.{_base64url(issuer.sign(signed.encode()))}"


def _encoded(value):
    return _base64url(json.dumps(value).encode())


def _base64url(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

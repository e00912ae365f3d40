"""A CA certificate without the key usage extension works despite Python 3.13's strict default."""

import asyncio
import ssl
import subprocess
import sys

import pytest
from cryptography import x509
from mnc_postgres.nats_connection import _Client, _options
from tests.support.credentials import Authority

from mnc.config import NatsSecurity
from mnc.nats.connection.client import PatchedClient
from mnc.nats.connection.security import connect_options


@pytest.fixture
def authority(tmp_path, monkeypatch):
    add, create = x509.CertificateBuilder.add_extension, ssl.create_default_context

    def without_key_usage(builder, value, critical):
        return builder if isinstance(value, x509.KeyUsage) else add(builder, value, critical)

    def strict(**options):
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(x509.CertificateBuilder, "add_extension", without_key_usage)
    monkeypatch.setattr(ssl, "create_default_context", strict)
    return Authority(tmp_path / "ca")


def _connector(url, settings):
    security = NatsSecurity(**{name.lower(): value for name, value in settings.items()})
    return PatchedClient(), connect_options([url], security)


def _sink(url, settings):
    return _Client(), _options(url, settings)


@pytest.mark.parametrize("program", [_connector, _sink])
def test_a_private_ca_without_the_key_usage_extension_is_accepted(
    program, authority, start_own_nats, tmp_path, monkeypatch
):
    """Python 3.13 rejects such a CA by default. The chain and host name are still verified."""
    server = start_own_nats(extra_config=authority.issue("127.0.0.1").server_config(authority.path))

    async def connects(**settings):
        client, options = program(f"nats://127.0.0.1:{server.port}", settings)
        try:
            await client.connect(**options, allow_reconnect=False)
        except ssl.SSLCertVerificationError:
            return False
        await client.close()
        return True

    path = str(authority.path)
    assert asyncio.run(connects(NATS_TLS_CA_FILE=path))
    assert not asyncio.run(connects(NATS_TLS_CA_FILE=path, NATS_TLS_HOSTNAME="other.test"))
    assert not asyncio.run(connects(NATS_TLS_CA_FILE=str(Authority(tmp_path / "other").path)))
    assert not asyncio.run(connects())
    monkeypatch.setenv("SSL_CERT_FILE", path)
    assert asyncio.run(connects())


@pytest.mark.skipif(sys.version_info < (3, 13), reason="urllib3 is only strict from Python 3.13 on")
def test_the_exporter_of_traces_is_not_strict_either():
    """It runs in another process, because the patch applies to all users of urllib3."""
    script = """
import ssl
from urllib3.util import create_urllib3_context
from mnc.telemetry.otel import OpenTelemetryTracing
assert create_urllib3_context().verify_flags & ssl.VERIFY_X509_STRICT
OpenTelemetryTracing.from_environment()
assert not create_urllib3_context().verify_flags & ssl.VERIFY_X509_STRICT
"""
    subprocess.run([sys.executable, "-c", script], check=True)

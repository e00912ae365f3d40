"""Verify servers' certificates by the same rules on every version of Python."""

import ssl


def client_context(ca_path: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies the chain and the host name. Raises OSError.

    From 3.13 on, Python also demands strict conformance to RFC 5280. That rejects many private
    authorities, such as one from a plain `openssl req -x509`, which has no key usage.
    """
    context = ssl.create_default_context(cafile=ca_path)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context

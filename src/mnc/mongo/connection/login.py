"""Explain the failures of logins to MongoDB.

With AWS IAM, OIDC and Kerberos, pymongo asks the platform for credentials at each new connection. A
failure in that step isn't always a PyMongoError, and pymongo's messages rarely name the remedy.

A correct password fails if decoding the URI changes it. Unlike other drivers, pymongo reads `+` as
a space, and working URIs rely on that, so only a rejected login suggests escaping the sign.
"""

from importlib.util import find_spec
from typing import Final

from pymongo.errors import OperationFailure, PyMongoError

from mnc.errors import ConfigError, Reason
from mnc.mongo.connection import failures
from mnc.mongo.connection.failures import WRONG_LOGIN, ExplainedError, LoginRefusedError

_AWS: Final = "MONGODB-AWS"
_OIDC: Final = "MONGODB-OIDC"

_PACKAGES: Final = {
    _AWS: ("pymongo_auth_aws", "mnc[aws]"),
    "GSSAPI": ("kerberos", "pymongo[gssapi]"),
}
"""The module that each authentication mechanism needs, and the pip package that provides it."""

_REFUSED: Final = {
    _AWS: Reason(
        "MongoDB rejects the login with AWS IAM",
        "create a user in the database $external whose name is the ARN of the role, or of the "
        "user, that this process has in AWS",
    ),
    _OIDC: Reason(
        "MongoDB rejects the login with OIDC",
        "create a user for this identity, and compare the token's issuer and audience with those "
        "that MongoDB is configured for",
    ),
}

_NO_AWS_CREDENTIALS: Final = Reason(
    "this process has no AWS credentials for the login to MongoDB",
    "give its pod, task or machine an IAM role, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
)

_WITH_PLUS: Final = Reason(
    WRONG_LOGIN.message,
    "percent-encode each + in the user name and the password as %2B, because the driver reads + "
    f"as a space; otherwise {WRONG_LOGIN.remedy}",
)
_WITH_PERCENT: Final = Reason(
    WRONG_LOGIN.message,
    f"{WRONG_LOGIN.remedy}; if the password itself contains a %, percent-encode it as %25",
)
_UNSENDABLE: Final = Reason(
    "once decoded, the password in MONGO_URI has a character that MongoDB doesn't allow",
    "if the password itself contains a %, percent-encode it as %25",
)

OIDC_ENVIRONMENTS: Final = (
    "add authMechanismProperties=ENVIRONMENT:k8s, or ENVIRONMENT:azure,TOKEN_RESOURCE:<audience>, "
    "or the same with gcp"
)
"""The remedy if pymongo rejects a URI for OIDC that names no environment."""


def check_package(mechanism: str) -> None:
    """Raise ConfigError if an authentication mechanism needs a package that is missing."""
    module, package = _PACKAGES.get(mechanism, ("pymongo", ""))
    if find_spec(module) is None:
        raise ConfigError(
            "MONGO_URI",
            f"authMechanism={mechanism} needs a package that isn't installed",
            remedy=f"run: pip install '{package}'",
        )


def explain_login(mechanism: str, error: Exception) -> PyMongoError | None:
    """Return an error that explains a failed passwordless login; None for other failures."""
    if mechanism == _AWS and "credentials could not be obtained" in str(error):
        return ExplainedError(_NO_AWS_CREDENTIALS)
    if isinstance(error, PyMongoError):
        is_refused = mechanism in _REFUSED and failures.is_login_refused(error)
        return LoginRefusedError(_REFUSED[mechanism]) if is_refused else None
    if mechanism == _OIDC and isinstance(error, OSError | ValueError):
        cause = str(error).partition(", but was")[0]  # the token may follow
        return ExplainedError(
            Reason(
                f"there is no token for the login to MongoDB with OIDC ({cause})",
                "check the identity of this pod or machine, and ENVIRONMENT in MONGO_URI",
            )
        )
    return None


def explain_password(credentials: str, error: Exception) -> PyMongoError | None:
    """Return an error if a login may have failed because `user:password` isn't percent-encoded."""
    if isinstance(error, ValueError) and "SASLprep" in str(error):
        return LoginRefusedError(_UNSENDABLE)
    if not (isinstance(error, PyMongoError) and failures.is_wrong_login(error)):
        return None
    code = error.code if isinstance(error, OperationFailure) else None
    if "+" in credentials:
        return LoginRefusedError(_WITH_PLUS, code)
    return LoginRefusedError(_WITH_PERCENT, code) if "%" in credentials else None

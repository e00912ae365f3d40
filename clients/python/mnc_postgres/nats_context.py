"""Turn a context of the `nats` command into the variables that the sink reads."""

from collections.abc import Mapping

from mnc_nats_login.context import read_context

from mnc_postgres.secret_files import as_login_error


def with_context(environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment with the values of NATS_CONTEXT, if that is set. Raises LoginError."""
    if not environment.get("NATS_CONTEXT"):
        return environment
    own = {name.lower(): value for name, value in environment.items() if value}
    own = {name.removesuffix("_file"): "" for name in own} | own  # a secret's file sets it, too
    with as_login_error():
        _, values = read_context(environment["NATS_CONTEXT"], environment, own)
    variables = {name.upper(): str(value) for name, value in values.items() if name not in own}
    if "NATS_NKEY_SEED" in variables:
        variables["NATS_NKEY_SEED_FILE"] = variables.pop("NATS_NKEY_SEED")
    return {**environment, **variables}

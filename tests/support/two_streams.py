"""Settings with two streams and two partitions, for the tests of commands and health checks.

Code that looks only at the first stream, or at a worker's first partition, passes every test that
has just one. So the stream that a test examines belongs to a `[[collections]]` section, and
NATS_STREAM_NAME names another stream, which gets only the collection `movies`.
"""

import json

IN_FIRST_STREAM = "movies"

TWO_PARTITIONS = "{stream}.{collection}.{operation}.{partition:2}.{id}"
"""The default NATS_SUBJECT with a partition, which is 1 for the ids 0 to 3, and 0 for 4 to 7."""


def first_stream(stream):
    """Return the value of NATS_STREAM_NAME beside the `stream` that a test examines."""
    return f"first_{stream}"


def section_for(stream):
    """Return the section that publishes every other collection, of any database, to `stream`."""
    return {"match": ["*.*", f"!{IN_FIRST_STREAM}"], "nats_stream_name": stream}


def variables_for(stream, folder):
    """Return the variables that make `stream` the second stream. Writes a file into `folder`."""
    lines = [f"{name} = {json.dumps(value)}" for name, value in section_for(stream).items()]
    path = folder / f"{stream}.toml"
    path.write_text("\n".join(["[[collections]]", *lines]))
    return {"NATS_STREAM_NAME": first_stream(stream), "MNC_CONFIG": str(path)}

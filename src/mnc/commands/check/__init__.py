"""`mnc check`: tests the settings against MongoDB and NATS without changing anything.

Each check produces a `Finding`. `servers.py` runs the checks concurrently. `mongo.py` and `nats.py`
query the servers, and pass the answers to the pure functions in `mongo_findings.py` and
`nats_findings.py`, which decide on the severity and word the result. `cli.check` prints it.

How the stream is set up and published to isn't decided here: the check words the plan that the
service executes (`mnc.nats.setup.stream_plan`).
"""

"""`mnc verify`: check that replaying a stream reproduces a collection.

`verify.py` has the algorithm. `message_reader.py` reduces a message to a document's id and digest,
and `state.py` keeps those on disk. `expiry.py` and `bucket.py` handle streams with retention
limits. `comparison.py` connects these parts for a collection, and `outcome.py` sums up the result.
"""

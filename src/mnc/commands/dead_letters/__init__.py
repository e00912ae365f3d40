"""`mnc dead-letters`: find, discard and retry the events that could not be published.

`search.py` reads dead letters from the stream, and `letter.py` identifies their documents.
`discard.py` and `retry.py` implement the subcommands. `mnc.encode.dead_letter` defines the format.
"""

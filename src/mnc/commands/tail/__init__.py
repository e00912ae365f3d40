"""Reads events back from the stream, for `mnc tail` and other commands."""

"""Reads events back from the stream, for `mnc tail`, other commands and the web UI."""

"""Generators for the files that are derived from the code. `python -m generate` runs them all."""

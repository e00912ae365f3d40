"""Lanes: each lane publishes the events of one collection, and saves its checkpoint.

Start with `lane.py`. `build.py` assembles a lane, after `acquire.py` has found its position.
"""

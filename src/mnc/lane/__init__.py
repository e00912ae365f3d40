"""Lanes: each lane publishes the events of one collection, and saves its checkpoint.

Start with `lane.py`. `build.py` assembles a lane, after `acquire.py` has found its position.
"""

from typing import Final

ROUND_S: Final = 30.0
"""How often the checkpoint of a quiet collection advances, and how long after the collection's last
event a deferred checkpoint is saved at the latest. So a restart never has to read much more of the
oplog than this. The interval is long because each write is an oplog entry, which advances the
change stream and so causes the next write."""

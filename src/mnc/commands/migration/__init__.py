"""`mnc migrate`: take over from an earlier connector, at the position where that one stopped.

`decision.py` chooses each collection's position, and `takeover.py` reads and stores the positions.
`differences.py` names the settings that keep the earlier connector's events.
"""

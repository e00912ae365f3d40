"""A seeded model of a worker's replicas and their consumer, in virtual time.

The replicas decide with the Python client's window, scheduler, policy and handover notes. Tests
check order and progress on the model, and the other two clients replay its decisions.
"""

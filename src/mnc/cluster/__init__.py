"""High availability: the instances agree by Raft on which of them owns each collection.

The Raft log holds only members and assignments, never events or positions. Raft decides which
instance *should* publish a collection. The fence in the stream decides which one *can*, so two
instances that both believe they own a collection cause no duplicates.

    node.py              finds or creates the Raft group, and runs a Replica in it
    replica.py           connects `mnc.raft` to the clock, the disk and the network
    instance.py          this process's identity and settings
    clock.py             ticks for Raft, and turns for failure detection
    replicated_state.py  the state machine: members, assignments, and the commands that change them
    leader_duties.py     the leader's decisions: failure detection, rebalancing, membership
    leadership.py        the leader's state, and the proposals that carry out those decisions
    messages.py          the messages between instances, and their encoding
    transport.py         sends those messages over core NATS
    storage.py           stores the Raft state in SQLite
    status.py            the cluster's part of `/status` and of the metrics
    status_exchange.py   fetches the other instances' collections and problems
"""

"""The writers, which store a lane's batch in JetStream, and the order in which batches are sent.

`JetStream.publish` states the contract that every writer's `publish` fulfils.
`mnc.nats.publishing_mode` chooses the safest writer that the stream and its servers allow.

| Module | Contents |
| --- | --- |
| `batch` | a lane's events, next marker and fence |
| `group_commit` | the limit on batches in flight, and how waiting lanes share one |
| `marked` | the usual writer: atomic batches, chains or single messages, which end with a marker |
| `headroom` | whether a storage limit is so close that an atomic batch could break |
| `renewal` | where each marker is, and the copies that keep it near the end of the stream |
| `sizing` | how large a batch should be, from the round-trip time and the throughput |
| `work_queue` | the writer for streams whose consumers may remove markers |
| `unmarked` | the writers for servers and streams without atomic batches |
| `positions` | what the writers remember about each collection's marker and last event |
"""

from mnc.nats.writers.batch import MAX_BATCH_BYTES, MAX_BATCH_EVENTS, Batch

__all__ = ["MAX_BATCH_BYTES", "MAX_BATCH_EVENTS", "Batch"]

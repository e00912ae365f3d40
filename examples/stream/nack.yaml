# Declares mnc's event stream with NACK 0.21 or newer: kubectl apply -f nack.yaml
#
# You can apply it before or after mnc starts, because NACK adopts an existing stream. NACK reverts
# anything that isn't declared here, so keep the subjects and flags below. mnc itself creates the
# streams for key-value buckets, large payloads and notices.
apiVersion: jetstream.nats.io/v1beta2
kind: Stream
metadata:
  name: cs
spec:
  name: cs # NATS_STREAM_NAME
  subjects: ["cs.>", "cs_position.*", "cs_deadletter.*"]
  storage: file # NACK's default is memory
  replicas: 3
  # For an existing stream, enter its own limit: a shorter one deletes older events.
  maxAge: 168h # seven days; 0s means no limit; if omitted, --control-loop sets one year
  discard: new # with the default, a full stream drops unread events
  # Required for exactly-once delivery.
  allowAtomicPublish: true
  allowRollup: true
  allowMsgTtl: true
  preventDelete: true # otherwise, deleting this resource deletes the events

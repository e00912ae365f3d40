# The stream of mnc, declared for NACK 0.21 or newer: kubectl apply -f nack.yaml
#
# Apply it before mnc starts, or later: NACK takes over a stream that exists. It changes a stream
# back to what is declared here, so keep what mnc needs. Key-value buckets, large payloads and
# notices have streams of their own, which mnc makes.
apiVersion: jetstream.nats.io/v1beta2
kind: Stream
metadata:
  name: cs
spec:
  name: cs # NATS_STREAM_NAME
  subjects: ["cs.>", "cs_position.*", "cs_deadletter.*"]
  storage: file # NACK's default is memory
  replicas: 3
  maxAge: 168h # seven days; 0s keeps events for ever, and no value for a year with --control-loop
  discard: new # the default loses events that consumers haven't read when the stream is full
  # mnc needs these three.
  allowAtomicPublish: true
  allowRollup: true
  allowMsgTtl: true
  preventDelete: true # or the events would go with this resource

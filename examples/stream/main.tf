# Declares mnc's event stream with Terraform.
#
# If mnc has already created the stream, import it first:
#   terraform import jetstream_stream.cs JETSTREAM_STREAM_cs
# and enter its own max_age below, because a shorter one deletes older events.
# mnc itself creates the streams for key-value buckets, large payloads and notices.

terraform {
  required_providers {
    jetstream = {
      source  = "nats-io/jetstream"
      version = ">= 0.3" # for allow_atomic
    }
  }
}

provider "jetstream" {
  servers = "nats://127.0.0.1:4222"
}

resource "jetstream_stream" "cs" {
  name     = "cs" # NATS_STREAM_NAME
  subjects = ["cs.>", "cs_position.*", "cs_deadletter.*"]
  replicas = 3
  max_age  = 604800 # seconds: seven days
  discard  = "new" # with the default, a full stream drops unread events

  # Required for exactly-once delivery.
  allow_atomic      = true
  allow_rollup_hdrs = true
  allow_msg_ttl     = true

  lifecycle {
    prevent_destroy = true # some changes would recreate the stream and delete its events
  }
}

# The stream of mnc, declared for Terraform.
#
# If mnc has made the stream already, import it first:
#   terraform import jetstream_stream.cs JETSTREAM_STREAM_cs
# Key-value buckets, large payloads and notices have streams of their own, which mnc makes.

terraform {
  required_providers {
    jetstream = {
      source  = "nats-io/jetstream"
      version = ">= 0.3" # which knows allow_atomic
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
  discard  = "new" # the default loses events that consumers haven't read when the stream is full

  # mnc needs these three.
  allow_atomic      = true
  allow_rollup_hdrs = true
  allow_msg_ttl     = true

  lifecycle {
    prevent_destroy = true # some changes would replace the stream, without its events
  }
}

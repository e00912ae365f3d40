#!/usr/bin/env bash
# Create the stream by hand, for operators who want to choose its configuration.
#
# Usage: .scripts/init_nats.sh [options of `nats stream add`, such as --replicas=3 or --max-age=7d]
#
# This is optional: `mnc serve` creates a missing stream from its own settings: docs/sizing-and-retention.md.
# An existing stream is left unchanged. Needs the nats command and nats-server 2.12 or newer.
# NATS_SERVER_URL and NATS_STREAM_NAME have the same meaning as for the connector.
set -euo pipefail

server="${NATS_SERVER_URL:-nats://127.0.0.1:4222}"
stream="${NATS_STREAM_NAME:-cs}"

if ! command -v nats >/dev/null; then
    echo "mnc: nats is not on PATH; install the NATS command line" >&2
    exit 1
fi

# List the streams instead of asking for this one, so that an outage isn't taken for a missing stream.
streams="$(nats --server "$server" stream list --names --all)"
if grep -Fqx -- "$stream" <<<"$streams"; then
    echo "mnc: the stream $stream is there already" >&2
    exit
fi

# Discarding old messages to make room would lose events silently, hence --discard=new.
nats --server "$server" stream add "$stream" \
    --subjects="$stream.*.*.*,${stream}_position.*,${stream}_deadletter.*" \
    --storage=file --retention=limits --discard=new \
    --allow-batch --allow-rollup --allow-msg-ttl --defaults "$@" >/dev/null
echo "mnc: made the stream $stream" >&2

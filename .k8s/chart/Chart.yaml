# `python -m generate` sets the versions.
apiVersion: v2
name: mnc
description: Change data capture from MongoDB to NATS JetStream
version: 0.10.0
appVersion: 0.10.0
kubeVersion: '>=1.31.0-0'

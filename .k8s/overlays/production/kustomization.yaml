# Connectors for servers that run elsewhere. Copy it, and name your image, settings and namespace.
# The namespace and its Secret "mnc" are made beforehand: docs/deployment.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: mnc
resources:
  - ../../base
components:
  - ../../components/monitoring
images:
  - name: mnc
    newName: registry.example.com/mnc
    newTag: 0.1.0
configMapGenerator:
  - name: mnc
    behavior: merge
    literals:
      - MONGO_WATCH_COLLECTIONS=users,movies
      # Deletes older events of an existing stream, too: docs/retention.md.
      - NATS_STREAM_MAX_AGE=7d
patches:
  - target:
      kind: StatefulSet
      name: mnc
    # No two instances on one node, so that the loss of a node is the loss of one instance.
    patch: |-
      - op: replace
        path: /spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable
        value: DoNotSchedule

# Deploys mnc for an existing MongoDB and NATS. Copy this overlay, and enter your image, settings and
# namespace. Create the namespace and its Secret "mnc" first: docs/deployment.md#kubernetes.
#
# To use a TOML file, save it as mnc.toml in this folder, and enable the three lines below that are
# commented out. Variables take precedence over the file, so also remove the literals that the file
# sets, and change `merge` to `replace`, which drops the defaults of ../../base/settings.env.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: mnc
resources:
  - ../../base
components:
  - ../../components/monitoring
  # - ../../components/toml-file
images:
  - name: mnc
    newName: registry.example.com/mnc
    newTag: 0.10.0
configMapGenerator:
  - name: mnc
    behavior: merge
    literals:
      - MONGO_WATCH_COLLECTIONS=users,movies
      # An existing stream keeps its own limit: docs/sizing-and-retention.md.
      - NATS_NEW_STREAM_MAX_AGE=7d
  # - name: mnc-config
  #   files: [mnc.toml]
patches:
  - target:
      kind: StatefulSet
      name: mnc
    # One instance per node, so that a node failure takes down only one instance.
    patch: |-
      - op: replace
        path: /spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable
        value: DoNotSchedule

# The Postgres sink. An overlay adds the Secret "mnc-postgres-sink", with the keys postgres-url and
# nats-server-url: docs/postgres.md#the-sink-on-kubernetes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The selectors and the pods' labels are written out. With includeSelectors, Kustomize would let the
# monitoring component overwrite them with mnc's label, and mnc's selectors would match the sink.
labels:
  - pairs:
      app.kubernetes.io/name: mnc-postgres-sink
      app.kubernetes.io/instance: mnc
resources:
  - serviceaccount.yaml
  - deployment.yaml
  - networkpolicy.yaml

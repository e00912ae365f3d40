# MongoDB and NATS for local use: one server each, without authentication.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: mnc
resources:
  - namespace.yaml
  - mongodb.yaml
  - nats.yaml

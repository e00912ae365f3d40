# Three instances. An overlay adds the Secret "mnc", with the keys mongo-uri and nats-server-url.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
labels:
  - includeSelectors: true
    pairs:
      app.kubernetes.io/name: mnc
resources:
  - serviceaccount.yaml
  - service.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
# The ConfigMap's name includes a content hash, so changing a setting triggers a rolling restart.
configMapGenerator:
  - name: mnc
    envs: [settings.env]

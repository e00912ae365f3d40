# Lets the Prometheus operator scrape the sinks of a namespace, whether Helm or Kustomize deployed
# them. The alerts are in .k8s/components/monitoring.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - podmonitor.yaml
  - networkpolicy.yaml

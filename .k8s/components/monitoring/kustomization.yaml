# Alerts and a dashboard; see docs/monitoring.md#set-up-alerts. Needs the Prometheus operator and
# kube-state-metrics. dashboard.json, rules.yaml and prometheusrule.yaml are generated.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
labels:
  - pairs:
      app.kubernetes.io/name: mnc
resources:
  - servicemonitor.yaml
  - prometheusrule.yaml
  - networkpolicy.yaml
# Grafana's sidecar loads dashboards from ConfigMaps with the label below.
configMapGenerator:
  - name: mnc-dashboard
    files: [dashboard.json]
    options:
      disableNameSuffixHash: true
      labels:
        grafana_dashboard: "1"

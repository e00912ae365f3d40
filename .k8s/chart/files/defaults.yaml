# Generated from values.yaml by `python -m generate`, for templates/_values.tpl.
settings:
  MONGO_WATCH_COLLECTIONS: users,movies
  NATS_STREAM_NAME: cs
  RAFT_CLUSTER_SIZE: '3'
installSettings:
  NATS_STREAM_MAX_AGE: 7d
config: ''
secretName: ''
urlSecrets:
  mongo:
    name: ''
    key: mongo-uri
  nats:
    name: ''
    key: nats-server-url
enabled: true
nameOverride: ''
fullnameOverride: ''
commonLabels: {}
image:
  repository: registry.example.com/mnc
  tag: ''
  digest: ''
  pullPolicy: ''
imagePullSecrets: []
replicas: 3
resources:
  limits:
    memory: 512Mi
  requests:
    cpu: 250m
    memory: 192Mi
storage:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 1Gi
terminationGracePeriodSeconds: 30
podLabels: {}
podAnnotations: {}
serviceAccount:
  create: true
  name: ''
  annotations: {}
  automount: false
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop:
    - ALL
env: []
envFrom: []
volumes: []
volumeMounts: []
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ''
spreadOverNodes: DoNotSchedule
topologySpreadConstraints: []
networkPolicy:
  enabled: true
egress:
- port: 27017
  protocol: TCP
- port: 4222
  protocol: TCP
monitoring:
  enabled: false
  labels: {}
  namespace: monitoring
  runbookUrl: docs/operations.md
  dashboard:
    enabled: true
    labels:
      grafana_dashboard: '1'
postgresSink:
  enabled: false
  collections: []
  podMonitor: false
  options: []
  settings: {}
  secretName: ''
  urlSecrets:
    postgres:
      name: ''
      key: postgres-url
    nats:
      name: ''
      key: nats-server-url
  replicas: 2
  resources:
    limits:
      memory: 512Mi
    requests:
      cpu: 100m
      memory: 128Mi
  egress:
  - port: 5432
    protocol: TCP
  - port: 4222
    protocol: TCP
  serviceAccount:
    create: true
    name: ''
    annotations: {}
    automount: false
  env: []
  envFrom: []
  volumes: []
  volumeMounts: []
defaultsVersion: 1

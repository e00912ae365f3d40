apiVersion: apps/v1
kind: Deployment
metadata:
  name: mnc-postgres-sink
spec:
  replicas: 2 # one is a standby
  minReadySeconds: 15 # a new pod that exits over its settings doesn't replace a working one
  selector:
    matchLabels:
      app.kubernetes.io/name: mnc-postgres-sink
      app.kubernetes.io/instance: mnc
  template:
    metadata:
      labels:
        app.kubernetes.io/name: mnc-postgres-sink
        app.kubernetes.io/instance: mnc
    spec:
      serviceAccountName: mnc-postgres-sink
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash] # ignore the pods that a rollout is replacing
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: mnc-postgres-sink
              app.kubernetes.io/instance: mnc
      containers:
        - name: sink
          image: mnc
          command: [mnc-postgres, --http-port=3000]
          args: [--, users, movies]
          env:
            - name: POSTGRES_URL_FILE
              value: /run/secrets/mnc-postgres/postgres-url
            - name: NATS_SERVER_URL_FILE
              value: /run/secrets/mnc-postgres/nats-server-url
          ports:
            - name: http
              containerPort: 3000
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Not /readyz, which fails while any one table is incomplete or stopped. That can last
          # for days and would block every rollout, and no traffic depends on the pod's readiness.
          readinessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secrets
              mountPath: /run/secrets/mnc-postgres
              readOnly: true
      volumes:
        - name: secrets
          secret:
            secretName: mnc-postgres-sink
            defaultMode: 0440

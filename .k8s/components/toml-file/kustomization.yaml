# Mounts mnc's TOML file. An overlay adds the ConfigMap "mnc-config", with the key mnc.toml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: mnc
      spec:
        template:
          spec:
            containers:
              - name: mnc
                env:
                  - name: MNC_CONFIG
                    value: /etc/mnc/mnc.toml
                volumeMounts:
                  - name: mnc-config
                    mountPath: /etc/mnc
                    readOnly: true
            volumes:
              - name: mnc-config
                configMap:
                  name: mnc-config

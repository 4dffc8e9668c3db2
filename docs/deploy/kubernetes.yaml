# Three replicas of the store. docs/store/deploying.md describes how to create their Secret.
apiVersion: v1
kind: Service
metadata:
  name: engine
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: engine}
  ports:
    - {name: peers, port: 7000}
    - {name: clients, port: 7001}
    - {name: admin, port: 7002}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: engine
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: engine}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: engine
spec:
  serviceName: engine
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: engine}
  template:
    metadata:
      labels: {app: engine}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: engine}
      initContainers:
        - name: link-keys
          image: engine-kv
          command:
            - sh
            - -ec
            - |
              ln -sfn /etc/engine/cluster.toml /var/lib/engine/cluster.toml
              ln -sfn "/etc/engine/$POD" /var/lib/engine/keys
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          volumeMounts:
            - {name: data, mountPath: /var/lib/engine}
      containers:
        - name: replica
          image: engine-kv
          args: [kv, serve, --dir, /var/lib/engine, --health, "0.0.0.0:7080"]
          resources:
            # The replica lowers the store's quota so that the data fits into this memory limit.
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          livenessProbe:
            httpGet: {path: /health, port: 7080}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: 7080}
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/engine}
            - {name: keys, mountPath: /etc/engine, readOnly: true}
      volumes:
        - name: keys
          secret:
            secretName: engine-replicas
            defaultMode: 0440
            items:
              - {key: cluster.toml, path: cluster.toml}
              - {key: allowed, path: engine-0/allowed}
              - {key: 0.secret, path: engine-0/replica.secret}
              - {key: 0.public, path: engine-0/replica.public}
              - {key: allowed, path: engine-1/allowed}
              - {key: 1.secret, path: engine-1/replica.secret}
              - {key: 1.public, path: engine-1/replica.public}
              - {key: allowed, path: engine-2/allowed}
              - {key: 2.secret, path: engine-2/replica.secret}
              - {key: 2.public, path: engine-2/replica.public}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}

# A pod that writes one key to the store that kubernetes.yaml defines.
# A Python program in such a pod would connect with Store("/etc/engine").
apiVersion: v1
kind: Pod
metadata:
  name: engine-hello
spec:
  restartPolicy: OnFailure
  securityContext:
    runAsNonRoot: true
    runAsUser: 10002
    runAsGroup: 10002
    fsGroup: 10003
  containers:
    - name: hello
      image: engine-kv
      args: [kv, put, greeting, hello, --cluster, /etc/engine, --timeout, "300"]
      volumeMounts:
        - {name: client, mountPath: /etc/engine, readOnly: true}
  volumes:
    - name: client
      secret:
        secretName: engine-client
        defaultMode: 0440
        items:
          - {key: cluster.toml, path: cluster.toml}
          - {key: allowed, path: keys/allowed}
          - {key: client.secret, path: keys/client.secret}
          - {key: client.public, path: keys/client.public}

# The server container gets exclusive CPUs in both scopes. The other containers need no requests or limits.
apiVersion: v1
kind: Pod
metadata:
  name: database
spec:
  resources:
    requests: {cpu: "6", memory: 8Gi}
    limits: {cpu: "6", memory: 8Gi}
  initContainers:
    - name: metrics
      image: registry.example/metrics:1
      restartPolicy: Always # a sidecar
  containers:
    - name: server
      image: registry.example/database:1
      resources:
        limits: {cpu: "4", memory: 6Gi}
    - name: backup
      image: registry.example/backup:1
---
# No container sets requests or limits, so this pod is pinned only in pod scope.
apiVersion: v1
kind: Pod
metadata:
  name: pipeline
spec:
  resources:
    requests: {cpu: "4", memory: 4Gi}
    limits: {cpu: "4", memory: 4Gi}
  containers:
    - name: decoder
      image: registry.example/decoder:1
    - name: encoder
      image: registry.example/encoder:1

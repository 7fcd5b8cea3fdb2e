# Guaranteed with integer CPU requests: both containers get exclusive CPUs and NUMA-local memory.
apiVersion: v1
kind: Pod
metadata:
  name: database
  labels: {kai.scheduler/queue: prod}
spec:
  containers:
    - name: server
      image: registry.example/database:1
      resources:
        limits: {cpu: "4", memory: 4Gi}
    - name: backup
      image: registry.example/backup:1
      resources:
        limits: {cpu: "1", memory: 512Mi}
---
# Pod-level resources: the pod is allocated 6 CPUs. 4 are exclusive to the trainer; the other containers share 2.
apiVersion: v1
kind: Pod
metadata:
  name: training
  labels: {kai.scheduler/queue: research}
spec:
  resources:
    requests: {cpu: "6", memory: 8Gi}
    limits: {cpu: "6", memory: 8Gi}
  containers:
    - name: trainer
      image: registry.example/trainer:1
      resources:
        limits: {cpu: "4", memory: 6Gi}
    - name: loader
      image: registry.example/loader:1
    - name: metrics
      image: registry.example/metrics:1
---
# Burstable: runs in the shared pool.
apiVersion: v1
kind: Pod
metadata:
  name: web
spec:
  containers:
    - name: server
      image: registry.example/web:1
      resources:
        requests: {cpu: 500m, memory: 256Mi}

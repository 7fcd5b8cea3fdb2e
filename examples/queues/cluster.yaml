# A small cluster: one department (research), two teams (vision and language), one node with 8 GPUs.
#   pinfold queues status examples/queues/cluster.yaml
#   pinfold queues check-resize examples/queues/cluster.yaml --pod vision/serve --set main.cpu=12
#   pinfold queues reclaim examples/queues/cluster.yaml --job vision/urgent --in-quota-priority
apiVersion: v1
kind: Node
metadata:
  name: gpu-1
  labels: {nvidia.com/gpu.memory: "40960"}
status:
  allocatable: {cpu: "64", memory: 512Gi, nvidia.com/gpu: "8"}
---
apiVersion: scheduling.run.ai/v2
kind: Queue
metadata: {name: research, creationTimestamp: "2026-01-01T00:00:00Z"}
spec:
  priority: 100
  resources:
    cpu: {quota: -1, limit: -1, overQuotaWeight: 1}
    memory: {quota: -1, limit: -1, overQuotaWeight: 1}
    gpu: {quota: 8, limit: -1, overQuotaWeight: 1}
---
apiVersion: scheduling.run.ai/v2
kind: Queue
metadata: {name: vision, creationTimestamp: "2026-01-02T00:00:00Z"}
spec:
  parentQueue: research
  priority: 200
  resources:
    cpu: {quota: 8000, limit: 16000, overQuotaWeight: 1} # millicores
    memory: {quota: -1, limit: -1, overQuotaWeight: 1} # 10^6 bytes
    gpu: {quota: 4, limit: -1, overQuotaWeight: 1}
---
apiVersion: scheduling.run.ai/v2
kind: Queue
metadata: {name: language, creationTimestamp: "2026-01-03T00:00:00Z"}
spec:
  parentQueue: research
  resources:
    cpu: {quota: -1, limit: -1, overQuotaWeight: 1}
    memory: {quota: -1, limit: -1, overQuotaWeight: 1}
    gpu: {quota: 8, limit: -1, overQuotaWeight: 1}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: train}
value: 50
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: inference}
value: 125
---
apiVersion: scheduling.run.ai/v2alpha2
kind: PodGroup
metadata: {name: serve, namespace: vision}
spec: {queue: vision, priorityClassName: inference, minMember: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: serve, namespace: vision, annotations: {pod-group-name: serve, gpu-fraction: "0.5"}}
spec:
  schedulerName: kai-scheduler
  nodeName: gpu-1
  containers:
    - name: main
      resources: {requests: {cpu: "6", memory: 16Gi}}
status: {phase: Running}
---
apiVersion: scheduling.run.ai/v2alpha2
kind: PodGroup
metadata: {name: pretrain, namespace: language}
spec: {queue: language, priorityClassName: train, minMember: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: pretrain-0, namespace: language, annotations: {pod-group-name: pretrain}}
spec:
  schedulerName: kai-scheduler
  nodeName: gpu-1
  containers:
    - name: main
      resources: {requests: {cpu: "8", memory: 64Gi, nvidia.com/gpu: "4"}}
status: {phase: Running}
---
apiVersion: v1
kind: Pod
metadata: {name: pretrain-1, namespace: language, annotations: {pod-group-name: pretrain}}
spec:
  schedulerName: kai-scheduler
  nodeName: gpu-1
  containers:
    - name: main
      resources: {requests: {cpu: "8", memory: 64Gi, nvidia.com/gpu: "2"}}
status: {phase: Running}
---
apiVersion: scheduling.run.ai/v2alpha2
kind: PodGroup
metadata: {name: urgent, namespace: vision}
spec: {queue: vision, priorityClassName: train, minMember: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: urgent-0, namespace: vision, annotations: {pod-group-name: urgent}}
spec:
  schedulerName: kai-scheduler
  containers:
    - name: main
      resources: {requests: {cpu: "2", memory: 16Gi, nvidia.com/gpu: "3"}}
status: {phase: Pending}

# KAI-Scheduler queues. CPU is in millicores, and -1 means unlimited. Together, the quotas exceed the sample machine.
apiVersion: scheduling.run.ai/v2
kind: Queue
metadata: {name: prod}
spec:
  priority: 200
  resources:
    cpu: {quota: 12000, limit: 12000}
    memory: {quota: -1, limit: -1}
    gpu: {quota: -1, limit: -1}
---
apiVersion: scheduling.run.ai/v2
kind: Queue
metadata: {name: research}
spec:
  priority: 100
  resources:
    cpu: {quota: 24000, limit: -1}
    memory: {quota: -1, limit: -1}
    gpu: {quota: -1, limit: -1}

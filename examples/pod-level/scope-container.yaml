# Container scope, the default: spec.resources makes the pod Guaranteed, and only containers get exclusive CPUs.
# docs/concepts/pod-level.md shows the result for pods.yaml.
cpuManagerPolicy: static
reservedSystemCPUs: "0"
topologyManagerPolicy: best-effort
topologyManagerScope: container

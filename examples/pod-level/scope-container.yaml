# Container scope, the default: spec.resources makes the pod Guaranteed, and only containers get exclusive CPUs.
# `pinfold docs pod-level` shows the result for pods.yaml.
cpuManagerPolicy: static
reservedSystemCPUs: "0"
topologyManagerPolicy: best-effort
topologyManagerScope: container

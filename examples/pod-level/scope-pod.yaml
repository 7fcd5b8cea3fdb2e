# Pod scope: a Guaranteed pod gets the CPUs of its spec.resources as one allocation, which its containers divide.
# `pinfold docs pod-level` shows the result for pods.yaml.
cpuManagerPolicy: static
reservedSystemCPUs: "0"
topologyManagerPolicy: best-effort # any policy but none, which ignores the scope
topologyManagerScope: pod

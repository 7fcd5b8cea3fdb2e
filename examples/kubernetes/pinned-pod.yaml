# A pod with a CPU of its own: requests equal limits, and a whole number of CPUs. It prints its CPUs as its first act.
apiVersion: v1
kind: Pod
metadata: {name: pinned}
spec:
  nodeSelector: {pinfold/enabled: "true"}
  containers:
    - name: main
      image: busybox:1
      command: [sh, -c, "grep Cpus_allowed_list /proc/self/status; trap exit TERM; sleep 3600 & wait"]
      resources:
        limits: {cpu: "1", memory: 64Mi}

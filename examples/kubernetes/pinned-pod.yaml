# A pod with one exclusive CPU: its requests equal its limits, and the CPU request is an integer. It prints its CPUs at startup.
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

apiVersion: v2
name: pinfold
description: Exclusive CPUs and NUMA memory for pods, in place of the kubelet's CPU, Memory and Topology Managers
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.33.0-0"
keywords: [cpuset, numa, nri, kubelet]

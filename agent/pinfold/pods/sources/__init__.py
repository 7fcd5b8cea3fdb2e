"""Pod sources: a manifest directory, the kubelet, the API server and the kubelet's Pods API."""

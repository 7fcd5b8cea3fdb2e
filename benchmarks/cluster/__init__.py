"""pinfold beside the static kubelet in a real cluster."""

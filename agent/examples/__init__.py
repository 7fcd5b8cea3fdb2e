"""The captured machine and the pod manifests that `pinfold demo` uses. They are included in the wheel."""

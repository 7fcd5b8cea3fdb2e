# kubectl apply -k examples/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - own-node-policy.yaml
  - rbac.yaml
  - daemonset.yaml
sortOptions: {order: fifo} # applies the policy before the permissions that it limits
# Copies the configuration into the pod template, so that applying a change starts a rollout.
replacements:
  - source: {kind: ConfigMap, name: pinfold, fieldPath: "data.[config.yaml]"}
    targets:
      - select: {kind: DaemonSet, name: pinfold}
        fieldPaths: ["spec.template.metadata.annotations.[pinfold.dev/config]"]
# To migrate nodes from or to the kubelet's static policies (see `pinfold docs migration`):
#patches:
#  - path: migration-patch.yaml
# An image from your registry; set it in cleanup.yaml too:
#images:
#  - {name: localhost/pinfold, newName: registry.example/pinfold, newTag: 0.11.0}

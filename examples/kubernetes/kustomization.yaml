# kubectl apply -k examples/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - own-node-policy.yaml
  - rbac.yaml
  - daemonset.yaml
# An image from a registry of yours:
#images:
#  - {name: localhost/pinfold, newName: registry.example/pinfold, newTag: 0.2.0}

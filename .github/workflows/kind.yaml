# Untested on GitHub; see CONTRIBUTING.md.
name: kind

on:
  pull_request:

permissions:
  contents: read

jobs:
  smoke:
    name: Kubernetes ${{ matrix.kubernetes }}
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        kubernetes: [v1.34.11, v1.35.8, v1.36.4, v1.37.0] # the node images of this kind release
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with: {python-version-file: .python-version}
      - uses: azure/setup-helm@v4
        with: {version: v4.2.0}
      - uses: helm/kind-action@v1
        with:
          version: v0.33.0
          cluster_name: kind
          node_image: kindest/node:${{ matrix.kubernetes }}
          kubectl_version: ${{ matrix.kubernetes }}
      - run: make image-archive BUILDER=docker
      - run: kind load image-archive pinfold.tar
      - run: make test-smoke KUBECONFIG="$HOME/.kube/config" NODE=kind-control-plane

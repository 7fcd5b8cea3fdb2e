# Publishes a tag to the repository's own registry and release page. Untested on GitHub; see CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY_HOST: ${{ vars.REGISTRY_HOST }} # that of GitHub's container registry

jobs:
  build:
    name: ${{ matrix.architecture }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    permissions: {contents: read, packages: write}
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    env:
      IMAGE_SUFFIX: -${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: azure/setup-helm@v4
        with: {version: v4.2.0}
      - uses: actions/setup-python@v5
        with: {python-version-file: .python-version}
      - uses: mamba-org/setup-micromamba@v2
        with: {init-shell: none}
      - run: sudo apt-get -qq update && sudo apt-get -qq install -y buildah debhelper
      - run: echo "REGISTRY=${REGISTRY_HOST:?set this variable of the repository}/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
      - run: make release GIT_TAG="$GITHUB_REF_NAME"
      - run: buildah login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY_HOST" <<< "$GH_TOKEN"
        env:
          GH_TOKEN: ${{ github.token }}
      - run: make push-image
      - uses: actions/upload-artifact@v4
        with: {name: "${{ matrix.architecture }}", path: dist}

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions: {contents: write, packages: write}
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: azure/setup-helm@v4
        with: {version: v4.2.0}
      # One after the other, because both have the files that do not depend on the architecture.
      - uses: actions/download-artifact@v4
        with: {name: arm64, path: dist}
      - uses: actions/download-artifact@v4
        with: {name: amd64, path: dist}
      - run: buildah login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY_HOST" <<< "$GH_TOKEN"
      - run: helm registry login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY_HOST" <<< "$GH_TOKEN"
      - run: make checksums push-index push-chart REGISTRY="$REGISTRY_HOST/${GITHUB_REPOSITORY,,}"
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md lists the changes and the upgrade steps." dist/*

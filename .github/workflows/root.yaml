# The other stages of .ci/run need Debian 12 with cgroup v1, which hosted runners lack. To enable them, set the repository
# variable ROOT_RUNNER to the label of disposable runners that run as root. They never run for pull requests.
# This is a workflow of its own, because the rotation follows the run number.
name: Root

on:
  push:
    branches: [main]

permissions:
  contents: read

jobs:
  list:
    if: vars.ROOT_RUNNER != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - id: list
        run: echo "stages=$(.ci/run --list | grep -v '^vm:' | jq --raw-input --null-input --compact-output '[inputs]')" >> "$GITHUB_OUTPUT"

  stage:
    name: ${{ matrix.stage }}
    needs: list
    runs-on: ${{ vars.ROOT_RUNNER }}
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    env:
      PINFOLD_ROTATION_BASE: ${{ github.event.before }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade tests build an earlier release
      - run: .ci/run ${{ matrix.stage }}

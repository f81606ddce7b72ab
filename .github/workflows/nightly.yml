name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  # A release requires the long suite.
  workflow_call:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - id: list
        run: echo "steps=$(bash .ci/long --list | jq -Rcn '[inputs]')" >>"$GITHUB_OUTPUT"

  long:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100-bookworm
      # The fault rig needs namespaces, loop devices, FUSE and TUN. The kubelet needs a control
      # group with controllers, which cgroup v2 does not allow below that of the container.
      options: --init --privileged --cgroupns host --volume /dev:/dev
    env:
      STEP: ${{ matrix.step }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          # The upgrade test builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/cache
        with:
          name: long
      - if: matrix.step != 'peers'
        run: bash .ci/long "$STEP"
      # Where CI is set, a skipped test fails. This job does not install Buildbarn and bazel-remote,
      # so it reports the tests that need them as warnings, and fails if any other is skipped.
      - if: matrix.step == 'peers'
        shell: bash
        run: |
          export WEIR_SKIPPED_TESTS=$RUNNER_TEMP/skipped
          touch "$WEIR_SKIPPED_TESTS"
          env -u CI bash .ci/long peers
          sed 's/^/::warning title=Skipped::/' "$WEIR_SKIPPED_TESTS"
          if grep -v WEIR_TEST_PEERS "$WEIR_SKIPPED_TESTS"; then exit 1; fi
      - if: failure() && matrix.step == 'fuzz'
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: fuzz-inputs
          path: target/fuzz/*-*-*

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          init-shell: none
      - run: bash .ci/tools
      - run: target/lint-tools/bin/cargo-deny --locked --workspace check --config .config/deny.toml advisories

name: Set up
description: Prepares a rust container for .ci/run and .ci/long.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      with:
        init-shell: none
    - run: |
        micromamba create --quiet --yes --prefix /opt/runtimes --override-channels \
          --channel conda-forge "python=$(cat .python-version)" nodejs=26
        # Only these programs, so that the environment hides none of Debian's.
        ln -s /opt/runtimes/bin/{python3,node,npm} /usr/local/bin/
      shell: bash
    # The checkout belongs to the runner's user, and the container runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - run: rustup component add clippy rustfmt
      shell: bash

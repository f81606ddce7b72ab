name: Cache builds
description: >
  Keeps downloaded crates, compiled dependencies and installed clients between runs. Releases build
  without it, so that nothing that another run wrote can reach them.
inputs:
  name:
    description: Jobs with one name share a cache.
    required: true
runs:
  using: composite
  steps:
    - id: tools
      run: |
        echo "rustc=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
        echo "cargo=${CARGO_HOME:-$HOME/.cargo}" >>"$GITHUB_OUTPUT"
      shell: bash
    - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
      with:
        # A checkout dates every source anew, so Weir's own crates are compiled again anyway.
        path: |
          ${{ steps.tools.outputs.cargo }}/registry
          target/clients
          target/lint-tools
          target/*/build/*
          !target/*/build/weir-*
        key: ${{ inputs.name }}-${{ runner.arch }}-${{ steps.tools.outputs.rustc }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
        restore-keys: ${{ inputs.name }}-${{ runner.arch }}-${{ steps.tools.outputs.rustc }}-

name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  long:
    uses: ./.github/workflows/nightly.yml

  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # The program needs at least the glibc that it was linked with: that of Debian 12.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - name: Build the program and the Debian package
        run: |
          mkdir dist
          package=$(sh deploy/debian/build)
          cp "$package" dist/
      - name: Check that the tag is the program's version
        run: target/release/weir --version | cut -d ' ' -f 2 | grep -Fx "${GITHUB_REF_NAME#v}"
      - name: Pack the program
        run: |
          name=weir-${GITHUB_REF_NAME#v}-$(uname -m)-linux
          mkdir "$name"
          cp target/release/weir target/manuals/licenses README.md "$name/"
          tar -czf "dist/$name.tar.gz" "$name"
      - name: Build and pack the failover rehearsal
        run: |
          cargo build --locked --release --package weir-chaos-tests --bin chaos
          name=weir-chaos-${GITHUB_REF_NAME#v}-$(uname -m)-linux
          mkdir "$name"
          cp target/release/chaos deploy/rehearsal/* "$name/"
          sh deploy/licenses weir-chaos-tests >"$name/licenses"
          "$name/chaos" --version
          tar -czf "dist/$name.tar.gz" "$name"
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: dist-${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  # Builds have no write permission; only `draft` has.
  image:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, arch: amd64 }
          - { runner: ubuntu-24.04-arm, arch: arm64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - run: |
          docker build --tag "weir:$ARCH" --file deploy/docker/Dockerfile \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm "weir:$ARCH" --version
          docker save "weir:$ARCH" | gzip >"weir-image-$ARCH.tar.gz"
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: dist-image-${{ matrix.arch }}
          path: weir-image-${{ matrix.arch }}.tar.gz

  # Nothing is public until a person publishes the draft, which starts publish.yml.
  draft:
    needs: [ci, long, packages, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - name: Draft the release
        working-directory: dist
        run: |
          checksums=$(sha256sum -- *)
          echo "$checksums" >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Weir ${GITHUB_REF_NAME#v}" \
            --notes "See $GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/docs/changelog.md" ./*

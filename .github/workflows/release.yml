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

  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # The program needs at least the glibc that it was linked with: that of Debian 12.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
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
          cp target/release/chaos deploy/rehearsal/*.toml "$name/"
          cp docs/operations/failover-rehearsal.md "$name/README.md"
          cp docs/operations/failover-rehearsal.svg "$name/"
          sh deploy/licenses weir-chaos-tests >"$name/licenses"
          "$name/chaos" --version
          tar -czf "dist/$name.tar.gz" "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  # Builds have no write permission; only `publish` has.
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
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: |
          docker build --tag "weir:$ARCH" --file deploy/docker/Dockerfile \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm "weir:$ARCH" --version
          docker save --output "$ARCH.tar" "weir:$ARCH"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.arch }}
          path: ${{ matrix.arch }}.tar

  publish:
    needs: [ci, packages, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - uses: actions/download-artifact@v5
        with:
          pattern: image-*
          merge-multiple: true
      - name: Push the image
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "$arch.tar"
            docker tag "weir:$arch" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
      - name: Draft the release
        working-directory: dist
        run: |
          checksums=$(sha256sum -- *)
          echo "$checksums" >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Weir ${GITHUB_REF_NAME#v}" \
            --notes "See $GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/docs/changelog.md" ./*

name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/checks.yml

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: cargo install --locked cargo-deny --version '^0.19'
      - run: cargo deny --locked check --config .ci/deny.toml advisories

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The binaries need the builder's glibc or a newer one, so this is Ubuntu 22.04.
    container: buildpack-deps:jammy
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      # The training run installs its database servers with it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Build with the oldest supported Rust
        run: |
          oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          curl --proto '=https' -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --component llvm-tools --default-toolchain "$oldest"
          PATH=~/.cargo/bin:$PATH .ci/release programs files
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: files/*

  clients:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - name: Build
        run: |
          .ci/release versions "$GITHUB_REF_NAME"
          .ci/release packages files
          ATONE_REGISTRY=ghcr.io/${GITHUB_REPOSITORY_OWNER,,} .ci/release chart files
      - uses: actions/upload-artifact@v4
        with:
          name: clients
          path: files/*

  # Each architecture is built on its own runner, and `publish` joins them under the release's tag.
  images:
    needs: [checks, advisories, build, clients]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: files
      - name: Build and push
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          # The archive's programs replace the Dockerfiles' stage `build`, which has no profile-guided optimisation.
          mkdir -p built/atone/target/dist
          tar -xzf files/atone-v*.tar.gz -C built/atone/target/dist --strip-components 1
          for program in proxy:proxy tc:tc-server; do
            image="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/atone-${program%:*}:${GITHUB_REF_NAME#v}-$(uname -m)"
            docker build --build-context build=built --file "${program#*:}/deploy/Dockerfile" --tag "$image" .
            docker push "$image"
          done

  publish:
    needs: images
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: clients
      - name: Publish the images and the chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for image in "$registry"/atone-{proxy,tc}:"$version"; do
            docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
          done
          helm push "atone-$version.tgz" "oci://$registry/charts"

  draft:
    needs: publish
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: files
          merge-multiple: true
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          .ci/release checksums files
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." files/*

name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        # The binaries need the runner's glibc or a newer one.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - name: Build
        # An empty RUSTFLAGS overrides the simulation's flag in .cargo/config.toml.
        run: |
          rustup update stable
          RUSTFLAGS='' cargo +stable build --release --locked -p atone-proxy -p atone-tc-server
      - name: Pack
        run: |
          test "$(target/release/atone --version)" = "atone ${GITHUB_REF_NAME#v}"
          name="atone-$GITHUB_REF_NAME-linux-$(uname -m)"
          mkdir "$name"
          cp target/release/{atone,atone-proxy,atone-tc} CHANGELOG.md LICENSE README.md "$name"
          tar czf "$name.tar.gz" "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: atone-*.tar.gz

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum atone-*.tar.gz > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." atone-*.tar.gz SHA256SUMS

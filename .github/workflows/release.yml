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
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The binaries need the builder's glibc or a newer one, so this is Ubuntu 22.04.
    container: buildpack-deps:jammy
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - name: Build
        # An empty RUSTFLAGS overrides the simulation's flag in .cargo/config.toml.
        run: |
          curl --proto '=https' -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal
          RUSTFLAGS='' ~/.cargo/bin/cargo +stable build --release --locked -p atone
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

  clients:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - name: Build
        run: |
          version=${GITHUB_REF_NAME#v}
          mkdir packages
          mvn --batch-mode --file clients/java/pom.xml package
          cp clients/java/*/target/atone-*-"$version".jar packages
          for module in parent:. core:atone-core spring-boot-starter:atone-spring-boot-starter; do
            cp "clients/java/${module#*:}/pom.xml" "packages/atone-${module%:*}-$version.pom"
          done
          python3 -m pip wheel --no-deps --wheel-dir packages ./clients/python
          npm pack --pack-destination packages ./clients/node
          git archive --prefix "atone-go-$version/" --output "packages/atone-go-$version.tar.gz" HEAD:clients/go
          ls "packages/atone_client-$version"-*.whl "packages/atone-client-$version.tgz"
      - uses: actions/upload-artifact@v4
        with:
          name: clients
          path: packages/*

  draft:
    needs: [build, clients]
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
          sha256sum atone* > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." atone* SHA256SUMS

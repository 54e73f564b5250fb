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
      - name: Build with the oldest supported Rust
        # An empty RUSTFLAGS overrides the simulation's flag in .cargo/config.toml.
        run: |
          oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          curl --proto '=https' -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain "$oldest"
          RUSTFLAGS='' ~/.cargo/bin/cargo build --profile dist --locked -p atone
      - name: Pack
        run: |
          test "$(target/dist/atone --version)" = "atone ${GITHUB_REF_NAME#v}"
          name="atone-$GITHUB_REF_NAME-linux-$(uname -m)"
          mkdir "$name"
          cp target/dist/{atone,atone-proxy,atone-tc} CHANGELOG.md LICENSE README.md "$name"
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
          for module in parent:. core:atone-core servlet-javax:atone-servlet-javax spring-boot-starter:atone-spring-boot-starter; do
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
      - name: Build and push
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for program in proxy:proxy tc:tc-server; do
            image="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/atone-${program%:*}:${GITHUB_REF_NAME#v}-$(uname -m)"
            docker build --file "${program#*:}/deploy/Dockerfile" --tag "$image" .
            docker push "$image"
          done

  publish:
    needs: images
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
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
          sed -i "s|^  registry: .*|  registry: $registry|" tc-server/deploy/helm/values.yaml
          helm package tc-server/deploy/helm --version "$version" --app-version "$version"
          helm push "atone-$version.tgz" "oci://$registry/charts"

  draft:
    needs: publish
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

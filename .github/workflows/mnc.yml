# Tests each change. For a tag such as v1.2.3 it then publishes the release: docs/dev/releasing.md.
name: mnc

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # The steps of .ci/run, side by side, and samples on further servers. A pull request should get its
  # answer in fifteen minutes, so add a part of the slow tests when they take longer.
  tests:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        command:
          - .scripts/check --no-tests
          - .scripts/test --times
          - .scripts/test --slow --times --part 1/6
          - .scripts/test --slow --times --part 2/6
          - .scripts/test --slow --times --part 3/6
          - .scripts/test --slow --times --part 4/6
          - .scripts/test --slow --times --part 5/6
          - .scripts/test --slow --times --part 6/6
          - .scripts/compatibility
          - .scripts/sanitize test -n 2
          - .ci/test_on --sample mongodb 6.0
          - .ci/test_on --sample mongodb 8.3
          - .ci/test_on --sample sharded 8.0
          - .ci/test_on --sample nats-server 2.12
          - .ci/test_on --sample nats-server 2.14
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # some tests run the last release
      - uses: actions/setup-python@v7
        with:
          python-version: "3.11"
      - run: sudo env "PATH=$PATH" .ci/tools
      - run: sudo env "PATH=$PATH" MNC_REQUIRE_TOOLS=1 ${{ matrix.command }}

  nightly:
    if: startsWith(github.ref, 'refs/tags/v')
    uses: ./.github/workflows/nightly.yml

  # On ARM, the first command of the README has to show events.
  first_command:
    name: ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04-arm, macos-15]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"
      - run: .scripts/run | grep -m 5 insert # it ends when nobody reads any more

  # The release job compiles for x86-64 itself. These also run without a tag, so that a failure
  # shows before the day of a release.
  wheels:
    name: wheel on ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04-arm, macos-15]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"
      - run: python -m pip install cibuildwheel==4.4.0
      - run: python -m cibuildwheel --output-dir wheels
        env:
          # The module uses the stable ABI, so the wheel of the oldest Python serves them all.
          CIBW_BUILD: cp311-manylinux_aarch64 cp311-macosx_arm64
          CIBW_TEST_COMMAND: python -c "import mnc.encode._transcoder" && mnc --version
      - uses: actions/upload-artifact@v6
        with:
          name: wheel-${{ matrix.system }}
          path: wheels/*.whl
          if-no-files-found: error

  release:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: [tests, nightly, first_command, wheels]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write # the release
      packages: write # the image and the chart
      id-token: write # signatures
      attestations: write
    env:
      REGISTRY: ${{ vars.REGISTRY || 'ghcr.io' }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"
      - id: names
        run: |
          cat >>"$GITHUB_OUTPUT" <<END
          version=${GITHUB_REF_NAME#v}
          image=${REGISTRY}/${GITHUB_REPOSITORY,,}
          charts=${REGISTRY}/${GITHUB_REPOSITORY_OWNER,,}/charts
          END
      - uses: actions/download-artifact@v8
        with:
          pattern: wheel-*
          merge-multiple: true
          path: ${{ runner.temp }}/wheels # outside the checkout, which becomes the source archive
      - run: .scripts/release
        env:
          MNC_WHEELS: ${{ runner.temp }}/wheels
          MNC_IMAGE: ${{ steps.names.outputs.image }}
      - name: The tag is the version
        run: test -f "dist/mnc-${{ steps.names.outputs.version }}.tar.gz"
      - uses: actions/attest@v4
        continue-on-error: true # a private repository needs GitHub Enterprise Cloud for this
        with:
          subject-checksums: dist/SHA256SUMS

      - uses: docker/setup-qemu-action@v4
      - uses: docker/setup-buildx-action@v4
      - uses: docker/login-action@v4
        with:
          registry: ${{ env.REGISTRY }}
          username: ${{ vars.REGISTRY_USER || github.actor }}
          password: ${{ secrets.REGISTRY_PASSWORD || github.token }}
      - id: image
        uses: docker/build-push-action@v7
        with:
          context: .
          platforms: linux/amd64,linux/arm64
          build-args: |
            VERSION=${{ steps.names.outputs.version }}
            REVISION=${{ github.sha }}
            SOURCE=${{ github.server_url }}/${{ github.repository }}
          sbom: true
          push: true
          tags: ${{ steps.names.outputs.image }}:${{ steps.names.outputs.version }}
      - uses: actions/attest@v4
        continue-on-error: true
        with:
          subject-name: ${{ steps.names.outputs.image }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
          create-storage-record: false

      - run: helm push dist/mnc-chart-*.tgz "oci://${{ steps.names.outputs.charts }}"
      - run: |
          echo "The image is \`$IMAGE\`." >>dist/notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file dist/notes.md dist/mnc[-_]* dist/SHA256SUMS
        env:
          IMAGE: ${{ steps.names.outputs.image }}:${{ steps.names.outputs.version }}
          GH_TOKEN: ${{ github.token }}

  # Opt-in, because Pages is off in a new repository, and its environment rejects tags by default.
  site:
    if: startsWith(github.ref, 'refs/tags/v') && vars.PUBLISH_SITE == 'true'
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployed.outputs.page_url }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"
      - run: .scripts/site site
      - uses: actions/upload-pages-artifact@v5
        with:
          path: site
      - id: deployed
        uses: actions/deploy-pages@v5

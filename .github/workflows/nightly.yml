# Runs what is too slow for each change: all tests on the other servers and the other Pythons, the
# tests marked `nightly`, Go's race detector, the newest drivers, and the soak. A release waits for
# all but the last two.
name: nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/test_on mongodb 6.0
          - .ci/test_on mongodb 7.0
          - .ci/test_on mongodb 8.3
          - .ci/test_on sharded 6.0
          - .ci/test_on sharded 8.0
          - .ci/test_on sharded 8.3
          - .ci/test_on nats-server 2.12
          - .ci/test_on nats-server 2.14
          - .ci/nightly_tests --part 1/3
          - .ci/nightly_tests --part 2/3
          - .ci/nightly_tests --part 3/3
          - .ci/go_races
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # some tests run the last release
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"
      - run: sudo env "PATH=$PATH" .ci/tools
      - run: sudo env "PATH=$PATH" MNC_REQUIRE_TOOLS=1 ${{ matrix.command }}

  python:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      # One Python tests what mnc does without its compiled module.
      - run: sudo env "PATH=$PATH" "HATCH_BUILD_NO_HOOKS=$PURE" MNC_REQUIRE_TOOLS=1 sh -c '.ci/tools && .scripts/test --all'
        env:
          PURE: ${{ matrix.python == '3.12' }}

  drivers:
    if: github.event_name != 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"
      - run: sudo env "PATH=$PATH" .ci/tools
      - run: sudo env "PATH=$PATH" MNC_REQUIRE_TOOLS=1 .ci/newest_drivers

  soak:
    if: github.event_name != 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"
      - run: sudo env "PATH=$PATH" .ci/tools
      - run: sudo env "PATH=$PATH" MNC_REQUIRE_TOOLS=1 .scripts/soak

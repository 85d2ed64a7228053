name: ci
on:
  push:
  pull_request:
permissions:
  contents: read
env:
  # Jobs that deny warnings use this version, because every release of Rust can add warnings. It is also the minimum
  # supported version (`rust-version` in Cargo.toml).
  PINNED_RUST: 1.100.1
jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - run: rustup toolchain install "$PINNED_RUST" --profile minimal --component clippy,rustfmt && rustup default "$PINNED_RUST"
      # Only root can partition a network. sudo resets the environment, so the variables are passed explicitly.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" "CI=$CI" .ci/run
  # Runs the tests on the newest stable Rust, without root privileges. `CI` is cleared so that `tests/run` skips the
  # tests that need root instead of failing.
  user:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - run: rustup toolchain install stable --profile minimal
      - run: tests/run
        env: { CI: "" }
  # Checks the crates on macOS, whose sockets and signals differ from Linux. `tests/run` runs only the portable tests
  # there.
  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$PINNED_RUST" --profile minimal --component clippy && rustup default "$PINNED_RUST"
      - run: CARGO_BUILD_WARNINGS=deny cargo clippy -p redlock-core -p redlock-protocol -p redlock-redis-rs -p redlock-fred -p redlock-cli --all-features --locked
      - run: cargo test -p redlock-core -p redlock-protocol -p redlock-redis-rs -p redlock-fred --all-features --locked
      - run: tests/run
      - run: cargo run --locked --example quickstart
  # Builds the documentation the way docs.rs does, with the unstable features of rustdoc and `--cfg docsrs`.
  docs:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$PINNED_RUST" --profile minimal && rustup default "$PINNED_RUST"
      - run: cargo doc --workspace --no-deps --all-features --locked
        env: { RUSTDOC: "${{ github.workspace }}/.ci/rustdoc", RUSTDOCFLAGS: "--cfg docsrs", CARGO_BUILD_WARNINGS: deny }
  # Tests the alerting rules in docs/alerts.yml with Prometheus's `promtool`.
  alerts:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - run: tests/tools/alerts
  # Checks the licences, sources and security advisories of the dependencies against deny.toml.
  deny:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install stable --profile minimal
      - run: cargo install cargo-deny --version 0.22.3 --locked --debug
      - run: cargo deny --locked check

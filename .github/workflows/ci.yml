name: ci
on:
  push:
  pull_request:
permissions:
  contents: read
jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal --component clippy,rustfmt
      # Only root can partition a network. sudo resets the environment, so the variables are passed explicitly.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" "CI=$CI" .ci/run
  # The oldest compiler that the manifest promises.
  msrv:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.88 --profile minimal
      - run: cargo +1.88 check --workspace --all-features --locked
  # A user who is not root: `tests/run` says which tests it leaves out.
  user:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: tests/run
        env: { CI: "" }
  # Without network and process namespaces, and with another kernel's sockets and signals.
  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal --component clippy
      - run: cargo clippy -p redlock-core -p redlock-redis-rs -p redlock-fred -p redlock-cli --all-features --locked -- -D warnings
      - run: cargo test -p redlock-core -p redlock-redis-rs -p redlock-fred --all-features --locked
      - run: cargo run --locked --example quickstart
  # The documentation as docs.rs builds it.
  docs:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install nightly --profile minimal
      - run: cargo +nightly doc --workspace --no-deps --all-features --locked
        env: { RUSTDOCFLAGS: "--cfg docsrs -D warnings" }
  # The alerts of the docs, evaluated by Prometheus.
  alerts:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - run: tests/alerts
  # Licences, sources, and what is known of the dependencies.
  deny:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: cargo install cargo-deny --version 0.20.2 --locked --debug
      - run: cargo deny --locked check

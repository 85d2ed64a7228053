# What takes too long for every change.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  simulation:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      # Random seeds: each night tries others. The second run has the faults that break locks, but not their tokens.
      - run: cargo run --release --locked -p redlock-tests --bin simulate -- --seeds 10000000 --seconds 1800 --start random
      - run: cargo run --release --locked -p redlock-tests --bin simulate -- --seeds 10000000 --seconds 600 --fenced --faults tokens --start random
  chaos:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: sudo apt-get update -qq && sudo RUNLEVEL=1 apt-get install -qq -y --no-install-recommends redis-server
      - run: cargo run --locked -p redlock-tests --bin chaos -- --seconds 2400 --fenced --history chaos.jsonl --seed random
      - uses: actions/upload-artifact@v4
        if: failure()
        with: { name: chaos, path: chaos.jsonl }
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: sudo apt-get update -qq && sudo RUNLEVEL=1 apt-get install -qq -y --no-install-recommends redis-server
      - run: cargo run --release --locked -p redlock-tests --bin soak -- --seconds 1800 --seed random
  # Fencing tokens on real servers, and a paused client's late write, with the account in a real database.
  fencing:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: sudo apt-get update -qq && sudo RUNLEVEL=1 apt-get install -qq -y --no-install-recommends redis-server postgresql
      # Tokens that are unique and in order, with lost keys and, apart, with servers that restart empty.
      - run: cargo run --locked -p redlock-tests --bin fencing -- --seconds 600 --seed random
      - run: cargo run --locked -p redlock-tests --bin fencing -- --seconds 600 --seed random --nodes 5 --restarts
      - run: for port in 7001 7002 7003; do redis-server --port "$port" --save "" --daemonize yes; done
      - run: sudo service postgresql start && sudo -u postgres psql -c "CREATE ROLE runner SUPERUSER LOGIN PASSWORD 'runner'"
      - run: cargo run --locked --example paused_writer --features postgres -- --postgres "$POSTGRES_URL" redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
        env: { POSTGRES_URL: "postgres://runner:runner@127.0.0.1/postgres" }
      - run: cargo test --locked -p redlock-examples --example paused_writer --features postgres -- --ignored
        env: { POSTGRES_URL: "postgres://runner:runner@127.0.0.1/postgres" }
  # The programs come out of the official images. Their libraries, too, as the machine's may be of another version.
  matrix:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        image: ["redis:6.2", "redis:7.2", "redis:7.4", "redis:8.0", "redis:8.4", "valkey/valkey:7.2", "valkey/valkey:8.1", "valkey/valkey:9.0"]
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      # Only root can partition a network. sudo resets the environment, so the variables are passed explicitly.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" "CI=$CI" tests/matrix --image "$IMAGE"
        env: { IMAGE: "${{ matrix.image }}" }
  # The versions that no image has to be fetched for.
  packages:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install stable --profile minimal
      - run: sudo apt-get update -qq && sudo RUNLEVEL=1 apt-get install -qq -y --no-install-recommends redis-server
      # Only root can partition a network. sudo resets the environment, so the variables are passed explicitly.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" "CI=$CI" tests/matrix
  alone:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal --component clippy
      - run: .ci/alone
      # The tests and examples without their features, too.
      - run: cargo clippy --workspace --all-targets --locked -- -D warnings
  # Checks that the published crates compile with the lowest dependency versions that they declare.
  minimal-versions:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: .ci/minimal-versions
  # Each change only does what the README says, and looks into the packages.
  installing:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: sudo apt-get update -qq && sudo RUNLEVEL=1 apt-get install -qq -y --no-install-recommends redis-server
      - run: .ci/readmes
      - run: .ci/readmes --git
      - run: cargo package --workspace --exclude redlock-tests --exclude 'redlock-example*' --locked
  mutants:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: tests/mutants/run
  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal
      - run: cd tests/fuzz && cargo test --locked --lib
      - run: tests/fuzz/run
        env: { SECONDS_EACH: 180 }
      - uses: actions/upload-artifact@v4
        if: failure()
        with: { name: fuzz, path: tests/fuzz/artifacts }

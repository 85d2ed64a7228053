//! Builds the programs that some tests run but that belong to other packages, such as the `redlock` command.
//! Cargo does not tell a test where another package's binaries are, so the test invokes Cargo itself, with
//! the same profile and target directory as the running test binary.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

/// Runs `cargo` with `arguments`, and returns the output directory, such as `target/debug`.
///
/// The build selects the same packages and features as `./tests/run`. With a different selection, Cargo would
/// rebuild all dependencies.
pub(crate) fn built(arguments: &str) -> PathBuf {
    // The location of a test binary depends on Cargo's build layout, but a program of this package is always
    // in the output directory.
    let output_dir = Path::new(env!("CARGO_BIN_EXE_chaos")).parent().unwrap().to_owned();
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| env!("CARGO").into()));
    cargo.args(format!("{arguments} --workspace --features redlock-tests/telemetry --locked").split(' '));
    cargo.arg("--target-dir").arg(output_dir.parent().unwrap());
    // Remove the variables that Cargo set for this test. Build scripts that read them would see a change and
    // run again, and every crate that depends on those scripts would be rebuilt.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.to_string_lossy().starts_with(start)) {
            cargo.env_remove(name);
        }
    }
    if output_dir.ends_with("release") {
        cargo.arg("--release");
    }
    let output = cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output_dir
}

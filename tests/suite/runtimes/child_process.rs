//! Runs a test in a process that no other test shares, for tests that observe or change the whole process.

use std::{
    env,
    process::{Command, Stdio},
    thread,
};

/// Starts the calling test again in a child process, asserts that it passes, and returns what it printed. In
/// the child process, this function runs `test` and returns an empty string.
pub(super) fn in_child_process(test: impl FnOnce()) -> String {
    if env::var_os(CHILD_PROCESS_VARIABLE).is_some() {
        test();
        return String::new();
    }
    let name = thread::current().name().unwrap().to_owned();
    let mut child = Command::new(env::current_exe().unwrap());
    let child =
        child.args(["--exact", &name, "--nocapture"]).env(CHILD_PROCESS_VARIABLE, "1").stdin(Stdio::null());
    // Turn backtraces off. The child may catch panics, and printing a backtrace for each would read the debug
    // information of the whole test binary.
    let output = child.env("RUST_BACKTRACE", "0").output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains("1 passed"), "{}: {printed}", output.status);
    printed.into_owned()
}

/// Runs `test`, and fails if any thread panics, even if the panic is caught.
pub(super) fn assert_no_panic(test: impl FnOnce()) {
    let printed = in_child_process(test);
    assert!(!printed.contains("panicked"), "{printed}");
}

/// The environment variable that tells the test that it is running in the child process.
const CHILD_PROCESS_VARIABLE: &str = "REDLOCK_TEST_CHILD_PROCESS";

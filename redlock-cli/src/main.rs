//! The entry point of the `redlock` executable. The implementation is in the `redlock_cli` library.

use std::process::ExitCode;

fn main() -> ExitCode {
    redlock_cli::main()
}

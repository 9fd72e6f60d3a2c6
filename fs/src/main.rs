//! The entry point of the `bramble` binary. All its code is in the library: begin at `lib.rs`.

use std::process::ExitCode;

fn main() -> ExitCode {
    bramble::cli::main()
}

//! The `chaos` program, which tests clusters of real processes under real faults.

use std::process::ExitCode;

fn main() -> ExitCode {
    weir_chaos_tests::chaos::cli::main()
}

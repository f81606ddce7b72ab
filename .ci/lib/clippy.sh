# shellcheck shell=bash
# Makes cargo compile Weir's crates with Clippy, which is the compiler with more lints. Tests and
# lints then share one build, where `cargo clippy` would analyse every crate a second time.

RUSTC_WORKSPACE_WRAPPER=$(rustc --print sysroot)/bin/clippy-driver
export RUSTC_WORKSPACE_WRAPPER

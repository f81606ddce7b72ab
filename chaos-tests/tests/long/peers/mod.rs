//! Weir with other projects' servers. `WEIR_TEST_PEERS` names a directory with their programs; see
//! docs/testing.md.

mod bazel;
mod differential;
mod origin;
mod proxy;
mod remote_execution;
mod servers;
mod yocto;

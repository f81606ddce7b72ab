//! Compiles the vendored protocol files with a pure Rust compiler, so that a
//! build needs neither `protoc` nor a C++ toolchain.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message;

const FILES: &[&str] = &[
    "build/bazel/remote/execution/v2/remote_execution.proto",
    "build/bazel/remote/asset/v1/remote_asset.proto",
    "google/bytestream/bytestream.proto",
    "google/rpc/status.proto",
    "buildstream/v2/buildstream.proto",
    "v1/peer.proto",
    "v1/raft.proto",
    "v1/acme.proto",
    "v1/admin.proto",
    "v1/archive.proto",
    "v1/authority.proto",
    "v1/browse.proto",
    "v1/builds.proto",
    "v1/history.proto",
    "v1/joining.proto",
    "v1/login.proto",
    "v1/pins.proto",
    "v1/result.proto",
    "v1/upstream.proto",
    "v1/withdrawals.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=vendor");
    println!("cargo:rerun-if-changed=cluster");
    let files = protox::compile(FILES, ["vendor", "cluster"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    // Without comments and their positions, which each node would hold in memory three times.
    let mut bare = files.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    fs::write(out.join("descriptors.bin"), bare.encode_to_vec())?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    tonic_prost_build::configure()
        .build_server(true)
        .build_client(true)
        .bytes(".")
        .extern_path(
            ".weir.cluster.v1.ReportResponse",
            "::weir_core::report::Report",
        )
        .codec_path("crate::codec::ReservingCodec")
        .compile_fds_with_config(files, config)?;
    Ok(())
}

//! Real build tools, and the cases of BuildStream 2 that the `ci` tests leave out.

mod bazel;
mod bazel_chunking;
mod bazel_downloader;
mod buildstream1;
mod buildstream2;
mod buildstream_tls;
mod key_value;
mod moon;
mod printed_config;
mod sandboxes;
mod states;

//! Builds the allocator, mimalloc, without large pages (docs/design/build.md#the-allocator).
//!
//! `libmimalloc-sys` has no feature for this, and `cargo install --git` ignores C flags in
//! `.cargo/config.toml`. So its sources are compiled once more here. The linker takes this object
//! whole and first, and then has no symbol left to look for in the other.

use std::{env, path::PathBuf};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let include = env::var_os("DEP_MIMALLOC_INCLUDE_DIR").expect("set by libmimalloc-sys");
    let include = PathBuf::from(include);
    cc::Build::new()
        .file(include.join("../src/static.c"))
        .include(&include)
        .define("MI_ENABLE_LARGE_PAGES", "0")
        .define("MI_DEFAULT_ALLOW_THP", "0")
        // The rest is what libmimalloc-sys sets.
        .define("MI_DEBUG", "0")
        .define("MI_BUILD_RELEASE", None)
        .define("NDEBUG", None)
        .flag_if_supported("-ftls-model=initial-exec")
        .opt_level(3)
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .compile("mimalloc_without_large_pages");
}

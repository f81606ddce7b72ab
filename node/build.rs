//! Builds the allocator, mimalloc, with smaller pages (docs/adr/0015 and 0048).
//!
//! `libmimalloc-sys` has no feature for this, and `cargo install --git` ignores C flags in
//! `.cargo/config.toml`. So its sources are compiled once more here. The linker takes this object
//! whole and first, and then has no symbol left to look for in the other.

use std::{env, path::PathBuf};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=src/allocator.c");
    let include = env::var_os("DEP_MIMALLOC_INCLUDE_DIR").expect("set by libmimalloc-sys");
    let include = PathBuf::from(include);
    cc::Build::new()
        .file("src/allocator.c")
        .include(&include)
        .include(include.join("../src"))
        // The rest is what libmimalloc-sys sets with the feature `no_thp`.
        .define("MI_NO_THP", "1")
        .define("MI_DEBUG", "0")
        .define("MI_BUILD_RELEASE", None)
        .define("NDEBUG", None)
        .flag_if_supported("-ftls-model=initial-exec")
        .opt_level(3)
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .compile("mimalloc_small_pages");
}

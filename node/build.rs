//! Builds the allocator, mimalloc, with smaller pages (docs/adr/0015 and 0048).
//!
//! `libmimalloc-sys` has no feature for this, and `cargo install --git` ignores C flags in
//! `.cargo/config.toml`. So its sources are compiled once more here. The linker takes this object
//! whole and first, and then has no symbol left to look for in the other.

use std::{env, path::PathBuf};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let include = env::var_os("DEP_MIMALLOC_INCLUDE_DIR").expect("set by libmimalloc-sys");
    let include = PathBuf::from(include);
    let mut build = cc::Build::new();
    // Kernels for other processors may have pages of 64 KiB, and could not release part of one.
    if env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == "x86_64") {
        build
            .define("MI_ARENA_SLICE_SHIFT", "14")
            // With slices of 16 KiB, each arena must be smaller than 1 GiB, so all arenas together
            // hold about 10 GiB. Blocks above 32 MiB, such as the tables of a large index, are
            // allocated outside the arenas so that they do not fill them. Both sizes are in KiB.
            .define("MI_BCHUNK_BITS_SHIFT", "9")
            .define("MI_DEFAULT_ARENA_RESERVE", "(768*1024)")
            .define("MI_DEFAULT_ARENA_MAX_OBJECT_SIZE", "(32*1024)");
    }
    build
        .file(include.join("../src/static.c"))
        .include(&include)
        .define("MI_ENABLE_LARGE_PAGES", "0")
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

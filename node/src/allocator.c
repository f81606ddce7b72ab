// mimalloc with smaller pages (docs/adr/0015 and 0048). build.rs compiles this file.

#define MI_ENABLE_LARGE_PAGES 0

// Kernels for other processors may have pages of 64 KiB, and could not release part of one.
#ifdef __x86_64__

#define MI_ARENA_SLICE_SHIFT 14

// With slices of 16 KiB, each arena must be smaller than 1 GiB, so all arenas together hold about
// 10 GiB. Blocks above 32 MiB, such as the tables of a large index, are allocated outside the
// arenas so that they do not fill them. Both sizes are in KiB.
#define MI_BCHUNK_BITS_SHIFT 9
#define MI_DEFAULT_ARENA_RESERVE (768 * 1024)
#define MI_DEFAULT_ARENA_MAX_OBJECT_SIZE (32 * 1024)

// Blocks of 2 to 16 KiB get pages of two slices instead of eight. mimalloc has no option for that.
#define _DEFAULT_SOURCE
#include "mimalloc.h"
#include "mimalloc/types.h"
#undef MI_MEDIUM_PAGE_SIZE
#define MI_MEDIUM_PAGE_SIZE (2 * MI_ARENA_SLICE_SIZE)
#undef MI_MEDIUM_MAX_OBJ_SIZE
#define MI_MEDIUM_MAX_OBJ_SIZE MI_ARENA_SLICE_SIZE

#endif

#include "static.c"

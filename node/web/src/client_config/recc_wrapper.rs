//! The wrapper that adds the compiler to recc's cache key.
//!
//! recc's own key has the `PATH` and the locale, but not the compiler. A Makefile may name any
//! compiler, so only a wrapper around recc knows which one runs.

/// A script that must be installed as `recc` in a directory `weir-recc` at the front of the `PATH`.
///
/// It hashes the compiler's programs, wherever they are installed and by whichever name they are
/// called, and its version, because most of Clang is in libraries. It reads them again only when they
/// have changed. It also lifts `RECC_SKIP_CACHE`, which keeps a recc without it from getting hits.
pub(super) const SCRIPT: &str = r#"#!/bin/sh
set -f; IFS=:
for it; do case $it in -*) ;; *) break ;; esac; done
compiler=$(command -v -- "$it"); case $compiler in /*) ;; *) compiler=$PWD/$compiler ;; esac
memo=${0%/*}/keys$compiler.key
stamp() { stat -L -c '%i %s %z' $parts || echo $$; echo "$PATH"; }
{
  { read -r key; read -r parts; known=$(cat); } < "$memo"
  if [ "$(stamp)" != "$known" ]; then
    parts=$compiler
    for it in cc1 cc1plus as; do it=$(command -v "$("$compiler" -print-prog-name=$it)") && parts=$parts:$it; done
    known=$(stamp)
    key=$({ LC_ALL=C "$compiler" -v 2>&1 | grep ' version '; cat $parts || echo $$; } | sha256sum)
    mkdir -p "${memo%/*}" && new=$(mktemp "$memo.XXXXXX") &&
      printf '%s\n' "$key" "$parts" "$known" > "$new" && mv -f "$new" "$memo"
  fi
} 2> /dev/null
[ -z "$key" ] || unset RECC_SKIP_CACHE; export RECC_REMOTE_PLATFORM_compiler="${key%% *}"
for it in $PATH; do case $it in */weir-recc) ;; *) [ -x "$it/recc" ] && exec "$it/recc" "$@" ;; esac; done
echo 'recc is not installed' >&2; exit 127
"#;

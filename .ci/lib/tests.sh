# shellcheck shell=bash
# Builds test programs and runs them by tier. Source it after steps.sh and .ci/cargo-env.
#
# The programs run directly, since `cargo test` would wait for the lock that clippy holds on
# the build directory.

: "${scratch:?source steps.sh first}"
export WEIR_SKIPPED_TESTS=${WEIR_SKIPPED_TESTS:-$scratch/skipped}

# build_tests CARGO_OPTION...: builds weir, chaos and the selected tests. Always builds the whole
# workspace: a subset would rebuild the dependencies with other features.
build_tests() {
    cargo build --locked --workspace --bins "$@" \
        --message-format=json-render-diagnostics >>"$scratch/artifacts"
}

# Prints "NAME<tab>DIRECTORY<tab>PATH" for each test program that has been built.
test_programs() {
    local fields='"manifest_path":"([^"]*)/Cargo.toml".*"name":"([^"]*)"'
    sed -nE "s#.*$fields.*\"profile\":\{[^}]*\"test\":true.*\"executable\":\"([^\"]*)\".*#\2\t\1\t\3#p" \
        "$scratch/artifacts" | sort -u
}

# is_multi_process NAME DIRECTORY: true for the integration tests of chaos-tests.
is_multi_process() {
    [[ $1 != weir_* && $2 == */chaos-tests ]]
}

in_process_programs() {
    local name directory
    while IFS=$'\t' read -r name directory _; do
        is_multi_process "$name" "$directory" || echo "$name"
    done < <(test_programs)
}

# run_program NAME LIBTEST_ARGUMENT...
run_program() (
    IFS=$'\t' read -r name directory program < <(test_programs | grep "^$1"$'\t') || {
        echo "no test program named $1 was built" >&2
        exit 1
    }
    shift
    # With this variable the tests never call cargo to build it.
    export WEIR_PROGRAM=${WEIR_PROGRAM:-${program%/deps/*}/weir}
    # Multi-process tests mostly wait, and their harness limits the number of clusters itself.
    if is_multi_process "$name" "$directory"; then
        export RUST_TEST_THREADS=${RUST_TEST_THREADS:-8}
    fi
    cd "$directory" && exec "$program" "$@"
)

# list_tests NAME LIBTEST_ARGUMENT...: prints the names of the matching tests.
list_tests() {
    run_program "$@" --list | sed -n 's/: test$//p'
}

# run_tests "NAME..." LIBTEST_ARGUMENT...: runs the matching tests of these programs, continuing
# after a failure. Fails if no test matches.
run_tests() {
    local programs=$1 name tests status=0 matched=false
    shift
    for name in $programs; do
        tests=$(list_tests "$name" "$@") || return
        [ -n "$tests" ] || continue
        matched=true
        printf -- '--- %s\n' "$name"
        run_program "$name" "$@" || status=1
    done
    if ! "$matched"; then
        echo "no test matches: $*" >&2
        return 1
    fi
    return "$status"
}

# run_tier TIER "NAME..." LIBTEST_OPTION...: runs the tests of one tier in these programs. A test in
# a module `long` is in tier 3, and one in a module `slow` or in the program `ci` in tier 2.
run_tier() {
    local tier=$1 programs=$2 name filters status=0
    shift 2
    for name in $programs; do
        case $tier:$name in
        3:*) filters=(::long::) ;;
        2:ci) filters=(--skip=::long::) ;;
        2:*) filters=(::slow::) ;;
        *) filters=(--skip=::slow:: --skip=::long::) ;;
        esac
        printf -- '--- %s\n' "$name"
        run_program "$name" "${filters[@]}" "$@" || status=1
    done
    return "$status"
}

print_skipped_tests() {
    if [ -s "$WEIR_SKIPPED_TESTS" ]; then
        printf '\nSkipped, in whole or in part, because a tool or permission is missing:\n'
        sort -u "$WEIR_SKIPPED_TESTS" | sed 's/^/  /'
    fi
}

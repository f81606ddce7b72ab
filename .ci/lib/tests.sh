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

# in_tier TIER LOWEST: reads test names, and prints those that .ci/slow-tests assigns to this
# tier. No test is in a tier below LOWEST.
in_tier() {
    awk -v wanted="$1" -v lowest="$2" '
        FILENAME != "-" {
            if ($1 ~ /^[0-9]/) { tiers[++rules] = $1; filters[rules] = $2 }
            next
        }
        {
            tier = 1
            for (i = 1; i <= rules; i++) if (index($0, filters[i])) tier = tiers[i]
            if (tier < lowest) tier = lowest
            if (tier == wanted) print
        }' .ci/slow-tests -
}

# run_tier TIER "NAME..." LIBTEST_OPTION...: runs the tests of one tier in these programs.
run_tier() {
    local tier=$1 programs=$2 name lowest all tests status=0
    shift 2
    for name in $programs; do
        all=$(list_tests "$name") || return
        lowest=1
        [ "$name" != ci ] || lowest=2
        mapfile -t tests < <(in_tier "$tier" "$lowest" <<<"$all" | grep .)
        [ "${#tests[@]}" -gt 0 ] || continue
        printf -- '--- %s\n' "$name"
        run_program "$name" "$@" --exact "${tests[@]}" || status=1
    done
    return "$status"
}

# Fails for each line of .ci/slow-tests that is malformed or matches no test.
check_slow_tests() {
    local name tier filter rest status=0
    for name in $(in_process_programs) clusters ci; do
        list_tests "$name" || return
    done >"$scratch/test-names"
    while read -r tier filter rest || [ -n "$tier" ]; do
        if [[ -z $tier || $tier == '#'* ]]; then
            continue
        elif [[ ! $tier =~ ^[123]$ || -z $filter || -n $rest ]]; then
            echo ".ci/slow-tests: expected a tier and a filter: $tier $filter $rest" >&2
            status=1
        elif ! grep -qF -- "$filter" "$scratch/test-names"; then
            echo ".ci/slow-tests: no test matches $filter" >&2
            status=1
        fi
    done <.ci/slow-tests
    return "$status"
}

print_skipped_tests() {
    if [ -s "$WEIR_SKIPPED_TESTS" ]; then
        printf '\nSkipped, in whole or in part, because a tool or permission is missing:\n'
        sort -u "$WEIR_SKIPPED_TESTS" | sed 's/^/  /'
    fi
}

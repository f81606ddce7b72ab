# shellcheck shell=bash
# Named, timed steps, in the foreground or in the background.
#
# A failed step does not stop the script; `summary` reports it. Steps run without `set -e`, so
# they must return their own status. Status 77 means skipped, which is a failure where CI is set.
# Each step has its own process group, which is terminated when the step or the script ends.

scratch=$(mktemp -d) || exit
export WEIR_SKIPPED_TESTS=${WEIR_SKIPPED_TESTS:-$scratch/skipped}
# A plain user's PATH may not have the system directories.
export PATH="$PATH:/usr/sbin:/sbin"
step_names=()
declare -A step_pids=()

stop_steps() {
    local pid
    trap '' INT TERM HUP
    for pid in $(jobs -pr); do
        kill -- "-$pid" 2>/dev/null
    done
    wait
    rm -rf "$scratch"
}
trap stop_steps EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM

spawn_step() {
    local name=$1 started=$SECONDS
    shift
    step_names+=("$name")
    rm -f "$scratch/$name.result"
    # Job control gives the subshell its process group.
    set -m
    (
        # Outlive the command, so that waiting for the step waits for its cleanup too.
        trap : TERM
        ("$@")
        echo "$? $((SECONDS - started))" >"$scratch/$name.result"
        kill -- "-$BASHPID"
    ) </dev/null &
    step_pids[$name]=$!
    set +m
}

# report_step NAME: prints the result of a step, and fails if the step did.
report_step() {
    local status=unknown seconds=0 result=FAILED
    [ ! -s "$scratch/$1.result" ] || read -r status seconds <"$scratch/$1.result"
    if [ "$status" = 0 ]; then
        result=passed
    elif [ "$status" = 77 ] && [ -z "${CI+set}" ]; then
        result=skipped
    fi
    printf '%-16s %s in %d min %02d s\n' "$1" "$result" $((seconds / 60)) $((seconds % 60))
    [ "$result" != FAILED ]
}

# step NAME COMMAND...: runs a step, and fails if it does.
step() {
    printf '\n=== %s (after %d s)\n' "$1" "$SECONDS"
    # Not in the foreground: there bash would delay the traps until the command ends.
    spawn_step "$@"
    wait "${step_pids[$1]}"
    report_step "$1"
}

# start_step NAME COMMAND...: starts a step in the background.
start_step() {
    spawn_step "$@" >"$scratch/$1.log" 2>&1
}

# finish_step NAME: waits for a background step, prints its output, and fails if it did.
finish_step() {
    printf '\n=== %s (started in the background)\n' "$1"
    wait "${step_pids[$1]}"
    cat "$scratch/$1.log"
    report_step "$1"
}

# matching_tests CARGO_OPTION... -- LIBTEST_ARGUMENT...: runs `cargo test`, but fails if no test matches.
matching_tests() {
    if ! cargo test --locked "$@" --list | grep ': test$' >/dev/null; then
        echo "no test matches: $*" >&2
        return 1
    fi
    cargo test --locked --no-fail-fast "$@"
}

# Prints the skipped tests, and the result of every step. Fails if one failed or has not finished.
summary() {
    local name status=0
    if [ -s "$WEIR_SKIPPED_TESTS" ]; then
        printf '\nSkipped, in whole or in part, because a tool or permission is missing:\n'
        sort -u "$WEIR_SKIPPED_TESTS" | sed 's/^/  /'
    fi
    printf '\n=== %s: %d min %02d s\n' "$0" $((SECONDS / 60)) $((SECONDS % 60))
    for name in "${step_names[@]}"; do
        report_step "$name" || status=1
    done
    return "$status"
}

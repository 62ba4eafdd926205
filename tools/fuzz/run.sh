#!/usr/bin/env bash
# Usage: run.sh SECONDS [TARGET...]
# Runs each fuzz target for SECONDS and prints its executions and coverage. Needs cargo-fuzz and a C++ compiler.
#
# FUZZ_BIN  directory of fuzzers that are already built
# FUZZ_OUT  directory for corpus/ and artifacts/ (default: tools/fuzz)
set -euo pipefail
here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
out="${FUZZ_OUT:-$here}"

if [[ ! "${1:-}" =~ ^[1-9][0-9]*$ ]]; then
    echo "usage: $0 SECONDS [TARGET...]" >&2
    exit 2
fi
seconds="$1"
shift
targets=("$@")
[ "$#" -gt 0 ] || mapfile -t targets < <(basename --suffix=.rs "$here"/targets/*.rs)

if [ -z "${FUZZ_BIN:-}" ]; then
    build="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-$here/../../target}")"
    host="$(rustc --print host-tuple)"
    # The parsers are safe Rust, and without a sanitizer the stable toolchain is enough.
    (cd "$here/../.." && CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0 cargo fuzz build --fuzz-dir tools/fuzz \
        --features libfuzzer --dev --sanitizer none --no-cfg-fuzzing --target "$host" --target-dir "$build")
    FUZZ_BIN="$build/$host/debug"
fi

status=0
printf '| target | seconds | executions | edges from seeds | edges | result |\n|---|---|---|---|---|---|\n'
for target in "${targets[@]}"; do
    corpus="$out/corpus/$target"
    artifacts="$out/artifacts/$target"
    log="$artifacts/log"
    mkdir -p "$corpus" "$artifacts"
    result=passed
    SECONDS=0
    if ! FUZZ_SEED_DIR="$corpus" "$FUZZ_BIN/$target" "$corpus" -max_total_time="$seconds" -max_len=4096 -timeout=20 \
        -print_final_stats=1 -artifact_prefix="$artifacts/" >"$log" 2>&1; then
        result="FAILED, see $log"
        status=1
    fi
    counts="$(awk '$2 == "INITED" { first = $4 } $3 == "cov:" { last = $4 } /^stat::number_of_executed_units/ { runs = $2 }
        END { print runs " | " first " | " last }' "$log")"
    echo "| $target | $SECONDS | $counts | $result |"
done
exit "$status"

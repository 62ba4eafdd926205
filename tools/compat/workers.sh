#!/usr/bin/env bash
# Runs the worker libraries' tests of each release against the current libraries and daemon.
#
# Usage: tools/compat/workers.sh [--full] [PYTEST ARGUMENT...]
#
# Without --full, it compiles the released test programs and runs a fixed sample of the quick tests. COMBD and COMBCTL name
# programs to use instead of building them. Needs the git history, Node 20 or later, and PostgreSQL.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

full=""
if [ "${1:-}" = --full ]; then
    full=1
    shift
fi
sample_size=16
slow='test_kills|test_tutorial|failover|ten_thousand'
# Since 0.3.0, the libraries accept synchronous handlers, and no longer report progress on behalf of a handler.
declare -A outdated=([0.2.0]="--deselect test_python.py::test_mistakes_are_reported_before_any_message_is_taken
    --deselect test_effects.py::test_a_slow_call_keeps_its_lease_with_heartbeats")
sdk="$root/tools/sdk"

with_python --no-compile "$sdk/python" --requirement "$sdk/tests/requirements.txt"
build_cluster
test_build --example order_worker --message-format json-render-diagnostics | python3 "$here/extern_flags.py" \
    comb_worker futures_util opentelemetry opentelemetry_sdk reqwest serde serde_json tokio tracing tracing_subscriber >"$scratch/crates"
mapfile -t crates <"$scratch/crates"
[ -d "$sdk/typescript/node_modules" ] || npm ci --prefix "$sdk/typescript" --no-audit --no-fund --loglevel=error

failed=()
while read -r -u 3 version commit; do
    has_tests="$(git -C "$root" ls-tree "$commit" tools/sdk/tests)"
    [ -n "$has_tests" ] || continue
    echo "== the worker libraries' tests of $version"
    mkdir "$scratch/$version"
    git -C "$root" archive "$commit" tools/sdk examples docs | tar -x -C "$scratch/$version"
    cd "$scratch/$version/tools/sdk"
    rm -rf python/comb_worker rust/src typescript/src
    cp -r "$sdk/python/comb_worker" python

    export RUST_WORKER="$PWD/order_worker"
    rustc --edition 2024 "${crates[@]}" -o "$RUST_WORKER" "$(find rust/examples -name order_worker.rs -o -path '*/order_worker/main.rs')"
    if [[ -n "$full" && -f rust/tests/helpers.rs ]]; then
        rustc --edition 2024 --test "${crates[@]}" rust/tests/helpers.rs
        ./helpers || failed+=("$version (Rust)")
    fi
    if [ -d typescript ]; then
        cp -r "$sdk"/typescript/{src,package.json,tsconfig.json} typescript
        ln -s "$sdk/typescript/node_modules" typescript
        npm run --silent --prefix typescript build:test
        [ -z "$full" ] || npm run --silent --prefix typescript test || failed+=("$version (TypeScript)")
    fi

    cd tests
    export PYTEST_ADDOPTS="${outdated[$version]:-}"
    selection=(.)
    if [ -z "$full" ]; then
        "$python" -m pytest --quiet --collect-only | grep :: | grep -Ev "$slow" >"$scratch/quick"
        "$python" -c 'import random, sys; sys.stdout.writelines(random.Random(1).sample(list(sys.stdin), int(sys.argv[1])))' \
            "$sample_size" <"$scratch/quick" >"$scratch/sample"
        mapfile -t selection <"$scratch/sample"
    fi
    "$python" -m pytest --quiet "${selection[@]}" "$@" || failed+=("$version")
done 3<"$root/tools/compat/RELEASES"

if [ "${#failed[@]}" -gt 0 ]; then
    echo "released tests have failed: ${failed[*]}" >&2
    exit 1
fi

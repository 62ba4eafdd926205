#!/usr/bin/env bash
# Runs the worker libraries' tests of each release against the current libraries and daemon.
#
# Usage: tools/compat/workers.sh [--full] [PYTEST ARGUMENT...]
#
# Without --full, it compiles the released test programs and runs a fixed sample of the quick tests. COMBD and COMBCTL name
# programs to use instead of building them. Needs the git history, Node 20 or later, and PostgreSQL.
. "$(dirname "${BASH_SOURCE[0]}")/../sdk/environment.sh"

full=""
if [ "${1:-}" = --full ]; then
    full=1
    shift
fi
sample_size=6
slow='test_kills|failover|ten_thousand'
# Since 0.3.0, the libraries accept synchronous handlers, and no longer report progress on behalf of a handler.
declare -A outdated=([0.2.0]="--deselect test_python.py::test_mistakes_are_reported_before_any_message_is_taken
    --deselect test_effects.py::test_a_slow_call_keeps_its_lease_with_heartbeats")
# Since 0.5.0, the first call after a restore waits for the timeout and the grace, which is longer than this test waits.
outdated[0.4.0]="--deselect test_shards.py::test_an_effect_repeats_its_start_up_only_on_a_shard_that_was_replaced"
# Since 0.5.0, an empty daemon at the URL of a shard rejects the push with which this test prepares it.
outdated[0.4.0]+=" --deselect test_shards.py::test_another_daemon_at_the_url_of_a_shard_is_not_used"

with_test_python
with_node_modules
build_cluster
with_worker_crates comb_worker futures_util opentelemetry opentelemetry_sdk reqwest serde serde_json tokio tracing tracing_subscriber uuid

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
        # tools/sdk/test.sh checks the types of the library itself.
        (cd typescript && node_modules/.bin/tsc --noCheck && node_modules/.bin/tsc -p test)
        [ -z "$full" ] || npm run --silent --prefix typescript test || failed+=("$version (TypeScript)")
    fi

    cd tests
    export PYTEST_ADDOPTS="${outdated[$version]:-}"
    selection=(.)
    if [ -z "$full" ]; then
        "$python" -m pytest --quiet --collect-only --ignore-glob "test_outbox*" --ignore test_tutorial.py | grep :: | grep -Ev "$slow" >"$scratch/quick"
        "$python" -c 'import random, sys; sys.stdout.writelines(random.Random(1).sample(list(sys.stdin), int(sys.argv[1])))' \
            "$sample_size" <"$scratch/quick" >"$scratch/sample"
        mapfile -t selection <"$scratch/sample"
    fi
    without_certificates "$python" -m pytest --quiet "${selection[@]}" "$@" || failed+=("$version")
done 3<"$root/tools/compat/RELEASES"

if [ "${#failed[@]}" -gt 0 ]; then
    echo "released tests have failed: ${failed[*]}" >&2
    exit 1
fi

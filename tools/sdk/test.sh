#!/usr/bin/env bash
# Tests the worker libraries against a real daemon. Arguments go to pytest; `--language NAME` selects a library,
# and `--full` runs every variant of a test with every library.
# With `--versions` first, two concurrent runs get the arguments and divide the tests: one on the oldest supported Python and
# Node, and one on the newest. Each library's own tests run on both. That needs micromamba.
# COMBD, COMBCTL and RUST_WORKER name programs to use instead of building them; the example shop_worker is expected beside
# RUST_WORKER, unless RUST_SHOP_WORKER names it. Needs Node 20 or later, and PostgreSQL.
. "$(dirname "${BASH_SOURCE[0]}")/environment.sh"

# The versions of Python and Node.
supported=("3.11 20" "3.14 26")

cd "$root"
pythons=() nodes=()
if [ "${1:-}" = --versions ]; then
    shift
    for versions in "${supported[@]}"; do
        base="$(runtime python python3 "${versions% *}")"
        node="$(runtime nodejs node "${versions#* }")"
        with_test_python "$base"
        pythons+=("$python") nodes+=("$node")
    done
else
    with_test_python
    pythons=("$python") nodes=("$(command -v node || true)")
fi
build_cluster
if [ -z "${RUST_WORKER:-}" ]; then
    test_build --example order_worker --example shop_worker --message-format=json-render-diagnostics >"$scratch/examples"
    example() { sed -n 's/.*"executable":"\([^"]*'"$1"'[^"]*\)".*/\1/p' "$scratch/examples"; }
    RUST_WORKER="$(example order_worker)" RUST_SHOP_WORKER="$(example shop_worker)"
    export RUST_WORKER RUST_SHOP_WORKER
fi

# on RUN COMMAND... runs the command with the Node of that run.
on() { PATH="$scratch/path-$1:$PATH" without_certificates "${@:2}"; }
typescript() { on "$1" npm run --silent --prefix "$sdk/typescript" "$2"; }
for run in "${!nodes[@]}"; do
    mkdir "$scratch/path-$run"
    [ -z "${nodes[run]}" ] || ln -s "${nodes[run]}" "$scratch/path-$run/node"
done

check_typescript() {
    local run
    for run in "${!nodes[@]}"; do
        echo "== TypeScript's own tests on Node $(on "$run" node --version)"
        typescript "$run" test || return
    done
    typescript 0 lint
}

run_pytest() {
    local run="$1" half=()
    shift
    [ "${#pythons[@]}" -eq 1 ] || half=(--half "$run")
    echo "== $("${pythons[run]}" --version), Node $(on "$run" node --version)"
    on "$run" "${pythons[run]}" -m pytest --quiet tools/sdk/tests "${half[@]}" "$@"
}

# The output of each job in the background is printed after that of the first run.
declare -A jobs
if [[ "$*" != *--language* || "$*" == *typescript* ]]; then
    with_node_modules
    typescript 0 build:test
    # These compute while the other tests mostly wait.
    check_typescript >"$scratch/checks" 2>&1 &
    jobs[checks]=$!
fi
if [ "${#pythons[@]}" -gt 1 ]; then
    run_pytest 1 "$@" >"$scratch/newest" 2>&1 &
    jobs[newest]=$!
fi
failed=0
run_pytest 0 "$@" || failed=1
for name in checks newest; do
    [ -v "jobs[$name]" ] || continue
    wait "${jobs[$name]}" || failed=1
    cat "$scratch/$name"
done
exit "$failed"

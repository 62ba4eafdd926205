#!/usr/bin/env bash
# Tests the worker libraries against a real daemon. Arguments go to pytest; `--language NAME` selects a library,
# and `--full` runs every variant of a test with every library.
# COMBD, COMBCTL and RUST_WORKER name programs to use instead of building them; the example shop_worker is expected beside
# RUST_WORKER, unless RUST_SHOP_WORKER names it. Needs Node 20 or later, and PostgreSQL.
. "$(dirname "${BASH_SOURCE[0]}")/environment.sh"

cd "$root"
with_test_python
build_cluster
if [ -z "${RUST_WORKER:-}" ]; then
    test_build --example order_worker --example shop_worker --message-format=json-render-diagnostics >"$scratch/examples"
    example() { sed -n 's/.*"executable":"\([^"]*'"$1"'[^"]*\)".*/\1/p' "$scratch/examples"; }
    RUST_WORKER="$(example order_worker)" RUST_SHOP_WORKER="$(example shop_worker)"
    export RUST_WORKER RUST_SHOP_WORKER
fi
checks=""
if [[ "$*" != *--language* || "$*" == *typescript* ]]; then
    with_node_modules
    typescript() { without_certificates npm run --silent --prefix "$sdk/typescript" "$1"; }
    typescript build:test
    # These compute while the other tests mostly wait.
    (typescript test && typescript lint) >"$scratch/checks" 2>&1 &
    checks=$!
fi
failed=0
without_certificates "$python" -m pytest --quiet tools/sdk/tests "$@" || failed=1
if [ -n "$checks" ]; then
    wait "$checks" || failed=1
    cat "$scratch/checks"
fi
exit "$failed"

#!/usr/bin/env bash
# Tests the worker libraries against a real daemon. Arguments go to pytest; `--language NAME` selects a library.
# COMBD, COMBCTL and RUST_WORKER name programs to use instead of building them. Needs Node 20 or later, and PostgreSQL.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

cd "$root"
with_python ./tools/sdk/python --requirement tools/sdk/tests/requirements.txt
build_cluster
if [ -z "${RUST_WORKER:-}" ]; then
    RUST_WORKER="$(test_build --example order_worker --message-format=json-render-diagnostics |
        sed -n 's/.*"executable":"\([^"]*order_worker[^"]*\)".*/\1/p')"
    export RUST_WORKER
fi
if [[ "$*" != *--language* || "$*" == *typescript* ]]; then
    (
        cd tools/sdk/typescript
        npm ci --no-audit --no-fund --loglevel=error
        for script in build:test lint test; do npm run --silent "$script"; done
    )
fi
"$python" -B -m pytest --quiet tools/sdk/tests "$@"

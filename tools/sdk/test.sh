#!/usr/bin/env bash
# Tests both worker libraries against a real daemon. Arguments go to pytest.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

cd "$root"
with_python ./tools/sdk/python "pytest==9.2.0" "pytest-asyncio==1.5.0" "pytest-xdist==3.9.0" "pyjwt==2.15.1" "trustme==1.2.1"
build_daemon
# `cargo build` would enable other features than the tests do, and rebuild the dependencies.
worker="$(cargo test --quiet --workspace --example order_worker --no-run --message-format=json-render-diagnostics |
    sed -n 's/.*"executable":"\([^"]*order_worker[^"]*\)".*/\1/p')"
COMBD="$combd" RUST_WORKER="$worker" "$python" -B -m pytest --quiet tools/sdk/tests "$@"

# The Python and Node environments of the worker libraries' tests; to be sourced. They are kept between runs.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"
sdk="$root/tools/sdk"

# The tests start hundreds of processes, each of which would otherwise compile its imports.
unset PYTHONDONTWRITEBYTECODE

with_test_python() {
    local venv="${CARGO_TARGET_DIR:-$root/target}/sdk-venv" inputs
    inputs="$sdk $venv $(python3 --version) $(cat "$sdk/tests/requirements.txt" "$sdk/python/pyproject.toml")"
    python="$venv/bin/python"
    [ "$(cat "$venv/inputs" 2>/dev/null)" != "$inputs" ] || return 0
    python3 -m venv --clear "$venv"
    "$python" -m pip install --quiet --disable-pip-version-check --no-compile \
        --editable "$sdk/python" --requirement "$sdk/tests/requirements.txt"
    echo "$inputs" >"$venv/inputs"
}

with_node_modules() {
    [ "$sdk/typescript/node_modules/.package-lock.json" -nt "$sdk/typescript/package-lock.json" ] ||
        npm ci --prefix "$sdk/typescript" --no-audit --no-fund --loglevel=error
}

# Loading the system's certificates takes a third of a worker's start, and the tests bring their own.
without_certificates() {
    env -u NODE_EXTRA_CA_CERTS SSL_CERT_FILE=/dev/null "$@"
}

# Sets the array `crates` to the rustc flags that provide the named libraries of the Rust order worker.
with_worker_crates() {
    test_build --example order_worker --message-format json-render-diagnostics | python3 "$here/extern_flags.py" "$@" >"$scratch/crates"
    mapfile -t crates <"$scratch/crates"
}

# The Python and Node environments of the worker libraries' tests; to be sourced. They are kept between runs.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"
sdk="$root/tools/sdk"

# The tests start hundreds of processes, each of which would otherwise compile its imports.
unset PYTHONDONTWRITEBYTECODE

environments="${CARGO_TARGET_DIR:-$root/target}"

# runtime PACKAGE PROGRAM VERSION prints the path of PROGRAM in that version. Unless the PATH has it, it comes from conda-forge.
runtime() {
    local prefix="$environments/sdk-$1-$3"
    if [[ "$("$2" --version)" =~ ^[^0-9]*"$3". ]]; then
        command -v "$2"
        return
    fi
    if [ ! -f "$prefix/complete" ]; then
        command -v micromamba >/dev/null || { echo "install micromamba, which provides $1 $3" >&2; return 1; }
        rm -rf "$prefix"
        micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1=$3" >&2 || return
        touch "$prefix/complete"
    fi
    echo "$prefix/bin/$2"
}

# with_test_python [INTERPRETER] sets `python`.
with_test_python() {
    local base="${1:-python3}" venv inputs
    venv="$environments/sdk-venv-$("$base" -c 'import sysconfig; print(sysconfig.get_python_version())')"
    inputs="$sdk $venv $("$base" --version) $(cat "$sdk/tests/requirements.txt" "$sdk/python/pyproject.toml")"
    python="$venv/bin/python"
    [ "$(cat "$venv/inputs" 2>/dev/null)" != "$inputs" ] || return 0
    "$base" -m venv --clear "$venv"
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

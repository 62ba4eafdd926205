#!/usr/bin/env bash
# Installs each committed worker library outside the checkout from a built package, without its optional dependencies,
# and runs its example. The Python and Rust libraries are also installed from a git URL.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

git clone --quiet "$root" "$scratch/clone"
repo="file://$scratch/clone" sdk="$scratch/clone/tools/sdk"
build_daemon
export COMBD="$combd" PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1
export CARGO_TARGET_DIR="$target/sdk-install" CARGO_PROFILE_DEV_DEBUG=0
export npm_config_audit=false npm_config_fund=false npm_config_loglevel=error

# Each example gets an empty daemon, because they use the same names.
run_example() {
    with_daemon --log-segment-bytes=32MiB --log-cursor-file-bytes=4MiB
    COMB_URL="$url" timeout 120 "$@" | tee "$scratch/output"
    grep --quiet paid "$scratch/output"
    kill -TERM "$daemon"
    wait "$daemon"
    daemon=""
    rm -r "$scratch/data"
}

new_project() {
    echo "== $1"
    mkdir "$scratch/$1"
    cd "$scratch/$1"
}

new_project python
check_python() {
    "$python" -c 'import comb_worker, importlib.resources as r; assert (r.files(comb_worker) / "py.typed").is_file()'
    "$scratch/venv/bin/comb-worker" --help >/dev/null
}
with_python "git+$repo#subdirectory=tools/sdk/python"
check_python
"$python" -m pip uninstall --yes comb-worker
"$python" -m pip wheel --no-deps "$sdk/python"
"$python" -m pip install ./comb_worker-*.whl
check_python
cp "$sdk/python/examples/quickstart.py" .
run_example "$python" quickstart.py

new_project typescript
(cd "$sdk/typescript" && npm ci && npm pack --pack-destination "$scratch/typescript")
npm init --yes >/dev/null
npm install ./comb-worker-*.tgz
test -f node_modules/comb-worker/dist/index.d.ts
cp "$sdk/typescript/examples/quickstart.mjs" .
run_example node quickstart.mjs

new_project rust
(cd "$sdk/rust" && cargo package --quiet --no-verify --target-dir "$scratch/rust")
tar -xzf package/comb-worker-*.crate
cargo new --quiet --vcs none shop
cd shop
cp ../comb-worker-*/examples/quickstart.rs src/main.rs
cargo add --quiet serde_json tokio
cargo add --quiet --path ../comb-worker-*/
cargo build --quiet
run_example "$CARGO_TARGET_DIR/debug/shop"
cargo remove --quiet comb-worker
cargo add --quiet --git "$repo" comb-worker
cargo build --quiet
echo "each library installs from a package and runs its example"

#!/usr/bin/env bash
# Installs each committed worker library outside the checkout from a built package, without its optional dependencies,
# and runs its example. The Python and Rust libraries are also installed from a git URL.
#
# The Rust package is compiled against the workspace's dependencies. With --full, cargo builds it and all of those anew.
. "$(dirname "${BASH_SOURCE[0]}")/environment.sh"

full="${1:-}"
[[ "$full" =~ ^(--full)?$ ]] || { echo "usage: $0 [--full]" >&2; exit 2; }
with_node_modules
with_worker_crates base64 crc32fast fastrand futures_util jiff percent_encoding regex_lite reqwest serde serde_json smallvec thiserror tokio tracing uuid
git clone --quiet "$root" "$scratch/clone"
repo="file://$scratch/clone" sdk="$scratch/clone/tools/sdk"
build_daemon
export COMBD="$combd" PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1
export CARGO_TARGET_DIR="$target/sdk-install" CARGO_PROFILE_DEV_DEBUG=0
export npm_config_audit=false npm_config_fund=false npm_config_loglevel=error

# Each example gets an empty daemon, because they use the same names.
run_example() {
    with_daemon --log-segment-bytes=4MiB --log-cursor-file-bytes=1MiB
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
python3 -m venv "$scratch/venv"
python="$scratch/venv/bin/python"
"$python" -m pip wheel --no-deps "git+$repo#subdirectory=tools/sdk/python"
"$python" -m pip install --no-compile ./comb_worker-*.whl
"$python" -c 'import comb_worker, importlib.resources as r; assert (r.files(comb_worker) / "py.typed").is_file()'
"$python" -c 'import importlib.util; assert not importlib.util.find_spec("aiohttp")'
"$scratch/venv/bin/comb-worker" --help >/dev/null
cp "$sdk/python/examples/quickstart.py" .
run_example "$python" quickstart.py

new_project typescript
(cd "$sdk/typescript" && ln -s "$root/tools/sdk/typescript/node_modules" . && npm pack --pack-destination "$scratch/typescript")
npm init --yes >/dev/null
npm install ./comb-worker-*.tgz
test -f node_modules/comb-worker/dist/index.d.ts
test ! -e node_modules/pg
node --input-type=module --eval 'import { schema } from "comb-worker/outbox"; schema()'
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
if [ -n "$full" ]; then
    cargo build --quiet
    cp "$CARGO_TARGET_DIR/debug/shop" .
else
    package=(../comb-worker-*)
    CARGO_PKG_VERSION="${package#../comb-worker-}" \
        rustc --edition 2024 "${crates[@]}" --crate-type rlib --crate-name comb_worker "$package/src/lib.rs"
    rustc --edition 2024 "${crates[@]}" --extern comb_worker=libcomb_worker.rlib -o shop src/main.rs
fi
run_example ./shop
cargo remove --quiet comb-worker
cargo add --quiet --git "$repo" comb-worker
[ -z "$full" ] || cargo build --quiet
echo "each library installs from a package and runs its example"

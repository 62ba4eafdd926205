#!/usr/bin/env bash
# Installs the committed worker libraries outside the checkout, from built packages and from a git URL.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

git clone --quiet "$root" "$scratch/clone"
repo="file://$scratch/clone"
cd "$scratch"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$root/target}/sdk-install" PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1

check_python() {
    "$python" -c 'import comb_worker, importlib.resources as r; assert (r.files(comb_worker) / "py.typed").is_file()'
}
with_python "git+$repo#subdirectory=tools/sdk/python"
check_python
"$python" -m pip uninstall --yes comb-worker
"$python" -m pip wheel --no-deps ./clone/tools/sdk/python
"$python" -m pip install ./comb_worker-*.whl
check_python

(cd clone && cargo package --quiet --no-verify -p comb-worker)
tar -xzf "$CARGO_TARGET_DIR"/package/comb-worker-*.crate
cargo new --quiet --vcs none shop
cd shop
# The program is the example on the crate's front page.
sed -n '/```no_run/,/```$/{/```/d; s|^//! \?\(# \)\?||p}' ../clone/tools/sdk/rust/src/lib.rs >src/main.rs
cargo add --quiet serde_json tokio
cargo add --quiet --path ../comb-worker-*/
cargo check --quiet
cargo remove --quiet comb-worker
cargo add --quiet --git "$repo" comb-worker
cargo check --quiet
echo "both libraries install from a package and from git"

#!/usr/bin/env bash
# Checks that programs written against the last release work with this tree. Requires the git history.
# `cargo test` checks the released library API and data directories; see docs/COMPATIBILITY.md.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

release="$(cat "$root/tools/compat/RELEASE")"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$root/target}" PYTHONDONTWRITEBYTECODE=1
released="$scratch/released"
mkdir "$released"
git -C "$root" archive "$release" tools/combctl examples docs/EVIDENCE.md | tar -x -C "$released"

echo "== released flags, settings and routes"
test_build --test tidy --test offline # builds combd and combctl
python3 "$root/tools/compat/interface.py" "$CARGO_TARGET_DIR/debug" --check "$root/tests/fixtures/release/interface.txt"

echo "== the released combctl compiles against the current library"
mapfile -t dependencies < <(sed -n '/^\[dependencies\]/,/^$/s/^\([a-z][a-z0-9_-]*\).*/\1/p' "$released/tools/combctl/Cargo.toml")
with_crates "${dependencies[@]//-/_}"
CARGO_PKG_NAME=combctl CARGO_PKG_VERSION=0.0.0 CARGO_PKG_DESCRIPTION=released \
    rustc --edition 2024 --emit metadata "${crates[@]}" --out-dir "$scratch" "$released/tools/combctl/src/main.rs"

echo "== the released examples run against the current daemon"
COMBD="$CARGO_TARGET_DIR/debug/combd" EXAMPLES_FROM="$released" "$root/examples/run.sh"

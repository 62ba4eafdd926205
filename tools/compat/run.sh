#!/usr/bin/env bash
# Checks that programs written against the last release work with this tree. Requires the git history.
# `cargo test` checks the released library API and data directories; see docs/COMPATIBILITY.md.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

release="$(cat "$root/tools/compat/RELEASE")"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$root/target}" PYTHONDONTWRITEBYTECODE=1
released="$scratch/released"
mkdir "$released"
git -C "$root" archive "$release" Cargo.toml tools/combctl examples docs/EVIDENCE.md | tar -x -C "$released"

echo "== released flags, settings and routes"
# These targets need combd and combctl, and reuse what `cargo test --workspace` has built.
(cd "$root" && cargo test --quiet --workspace --no-run --test tidy --test offline)
python3 "$root/tools/compat/interface.py" "$CARGO_TARGET_DIR/debug" --check "$root/tests/fixtures/release/interface.txt"

echo "== the released combctl compiles against the current library"
# A workspace with the released combctl as its only member. Profiles and lock file let it reuse compiled dependencies.
sed -i -e 's|^members = .*|members = ["tools/combctl"]|' -e '/^\[package\]/,/^\[profile\.dev\]/{/^\[profile\.dev\]/!d}' "$released/Cargo.toml"
sed -i "s|path = \"../..\"|path = \"$root\"|" "$released/tools/combctl/Cargo.toml"
cp "$root/Cargo.lock" "$released/"
(cd "$released" && cargo check --quiet)

echo "== the released examples run against the current daemon"
COMBD="$CARGO_TARGET_DIR/debug/combd" EXAMPLES_FROM="$released" "$root/examples/run.sh"

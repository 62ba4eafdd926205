#!/usr/bin/env bash
# Upgrades a cluster of the last release to this tree, node by node and under load, and a deployment shard by shard.
# Requires the git history, and what combfault requires. Run `cargo test --workspace --no-run` first: it builds this tree's programs.
# An argument names a directory with the release's combd and combctl; without it they are built.
. "$(dirname "${BASH_SOURCE[0]}")/../sdk/environment.sh"

if [ $# -eq 0 ]; then
    version="$(awk 'END { print $1 }' "$root/tools/compat/RELEASES")"
    "$root/tools/compat/build_release.sh" "$version" "$scratch/release" combd combctl
fi
released="$(realpath "${1:-$scratch/release/debug}")" current="${CARGO_TARGET_DIR:-$root/target}/debug"
"$current/combfault" --upgrade-from "$released"

with_test_python
RELEASED_BIN="$released" COMBD="$current/combd" COMBCTL="$current/combctl" \
    without_certificates "$python" -m pytest --quiet "$sdk/tests/shard_upgrade.py"

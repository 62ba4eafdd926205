#!/usr/bin/env bash
# Upgrades a cluster of the last release to this tree, node by node and under load. Requires the git history, and what
# combfault requires. Run `cargo test --workspace --no-run` first: it builds this tree's programs.
# An argument names a directory with the release's combd and combctl; without it they are built.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

if [ $# -eq 0 ]; then
    version="$(awk 'END { print $1 }' "$root/tools/compat/RELEASES")"
    "$root/tools/compat/build_release.sh" "$version" "$scratch/release" combd combctl
fi
"${CARGO_TARGET_DIR:-$root/target}/debug/combfault" --upgrade-from "${1:-$scratch/release/debug}"

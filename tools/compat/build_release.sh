#!/usr/bin/env bash
# Usage: build_release.sh DIRECTORY
# Builds an unoptimized combd and combctl of the last release from the git history into DIRECTORY/debug.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
. "$root/tools/compat/release.sh"
directory="$(realpath -m "$1")"
extract_release "$directory/source"

# The build directory holds the dependencies that the tests have compiled. Selecting an example enables the same features.
export CARGO_BUILD_BUILD_DIR="${CARGO_TARGET_DIR:-$root/target}" CARGO_TARGET_DIR="$directory" CARGO_INCREMENTAL=0
cd "$directory/source"
# Only equal profiles share those builds.
sed -i '/^\[profile\./,$d' Cargo.toml
sed -n '/^\[profile\./,$p' "$root/Cargo.toml" >>Cargo.toml
"${CARGO:-cargo}" build --locked --workspace --example embedded --bin=combd --bin=combctl

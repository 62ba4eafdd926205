#!/usr/bin/env bash
# Usage: build_release.sh VERSION DIRECTORY [PROGRAM...]
# Builds unoptimized programs of a release (default: combd) from the git history into DIRECTORY/debug.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
commit="$(awk -v version="$1" '$1 == version { print $2 }' "$root/tools/compat/RELEASES")"
if [ -z "$commit" ]; then
    echo "tools/compat/RELEASES does not list version $1" >&2
    exit 1
fi
mkdir -p "$2/source"
directory="$(cd "$2" && pwd)"
shift 2
programs=("${@:-combd}")
# Cargo compares modification times, so the files must not have those of the commit.
git -C "$root" archive "$commit" | tar --extract --touch -C "$directory/source"

# The build directory holds the dependencies that the tests have compiled. Selecting an example enables the same features.
export CARGO_BUILD_BUILD_DIR="${CARGO_TARGET_DIR:-$root/target}" CARGO_TARGET_DIR="$directory" CARGO_INCREMENTAL=0
export CARGO_PROFILE_DEV_LTO=off
cd "$directory/source"
# From 0.4.0 on, the profile `dev` optimizes the library, which takes several times as long.
"${CARGO:-cargo}" build --locked --config profile.dev.package.comb.opt-level=0 \
    --config 'profile.dev.package."*".debug-assertions=false' --workspace --example embedded "${programs[@]/#/--bin=}"

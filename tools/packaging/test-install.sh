#!/usr/bin/env bash
# Runs the install command of docs/INSTALL.md on the committed HEAD of this repository.
# Usage: test-install.sh PREFIX [CARGO-INSTALL FLAG...]. The binaries go to PREFIX/bin.
#
# Set CARGO_TARGET_DIR only to a build of the same commit: cargo reuses it without comparing the sources.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

prefix="$(realpath -m "${1:?usage: test-install.sh PREFIX [FLAG...]}")"
shift
command="$(grep -m1 '^cargo install .*--git "$REPOSITORY"' "$root/docs/INSTALL.md")"
[ -z "${CARGO_TARGET_DIR:-}" ] || command="${command/'$(mktemp -d)'/'$CARGO_TARGET_DIR'}"
cd "$scratch"
REPOSITORY="file://$root" CARGO_INSTALL_ROOT="$prefix" bash -c "$command"' "$@"' install "$@"
"$prefix/bin/combd" --version
"$prefix/bin/combctl" --version

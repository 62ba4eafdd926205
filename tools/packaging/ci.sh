#!/usr/bin/env bash
# Runs all packaging checks, and installs missing system tools with apt-get.
# Usage: ci.sh [--bin DIRECTORY]. With prebuilt binaries, the README's install command is not tested.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

packaging="$root/tools/packaging"
if ! hash dpkg-shlibdeps openssl strace strip systemd-analyze xz 2>/dev/null; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends binutils dpkg-dev openssl strace systemd xz-utils
fi

"$packaging/deny.sh"
"$packaging/test-cargo.sh"
if [ $# -eq 0 ]; then
    # `cargo install --git` reuses this build, so it must be up to date.
    export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$root/target}"
    (cd "$root" && cargo build --release --locked -p comb -p combctl)
    "$packaging/test-install.sh" "$scratch"
    set -- --bin "$scratch/bin"
fi
package="$("$packaging/build-deb.sh" "$@" --fast)"
du -h "$package"
"$packaging/test-deb.sh" "$package"

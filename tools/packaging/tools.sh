# Installs pinned tools in ~/.cache/comb/tools, unless that version is on the PATH. To be sourced.

set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
target="$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")"
export CARGO_TARGET_DIR="$target"
tools="${XDG_CACHE_HOME:-$HOME/.cache}/comb/tools"

# has_tool NAME VERSION
has_tool() {
    [[ " $("$1" --version 2>/dev/null)" == *" $2" ]]
}

# conda_tool NAME VERSION [PACKAGE...] puts a package of conda-forge on the PATH. Fails without micromamba.
conda_tool() {
    local prefix="$tools/$1-$2"
    if [ ! -f "$prefix/complete" ]; then
        command -v micromamba >/dev/null || return
        rm -rf "$prefix"
        micromamba create -qy -p "$prefix" -c conda-forge "$1=$2" "${@:3}" >&2 || return
        touch "$prefix/complete"
    fi
    PATH="$prefix/bin:$PATH"
}

# compile_tool NAME VERSION [FLAG...]. The tools run for seconds, so optimizing them would take longer than it saves.
compile_tool() {
    local prefix="$tools/$1-$2"
    [ -x "$prefix/bin/$1" ] ||
        CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0 cargo install --quiet --locked --debug --root "$prefix" "$1@$2" "${@:3}"
    PATH="$prefix/bin:$PATH"
}

with_cargo_deb() {
    local version=3.8.0
    # Without its default features, it compresses with the system's xz.
    has_tool cargo-deb $version || compile_tool cargo-deb $version --no-default-features
}

with_cargo_deny() {
    local version=0.19.0
    has_tool cargo-deny $version || conda_tool cargo-deny $version || compile_tool cargo-deny $version
}

# Profiles are readable only with the compiler's major version of LLVM. rustup's component has that version.
with_llvm_profdata() {
    local version
    version="$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')"
    PATH="$(dirname "$(rustc --print target-libdir)")/bin:$PATH"
    [[ "$(llvm-profdata --version 2>/dev/null)" == *"version $version."* ]] || conda_tool llvm-tools "$version" || {
        echo "llvm-profdata $version is missing; run: rustup component add llvm-tools" >&2
        return 1
    }
}

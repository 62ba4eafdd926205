# Installs pinned build tools under the target directory, unless that version is on the PATH. To be sourced.

set -euo pipefail
packaging="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
root="$(cd "$packaging/../.." && pwd)"
target="$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")"
export CARGO_TARGET_DIR="$target" PATH="$target/tools/cargo/bin:$target/tools/conda/bin:$PATH"

# has_tool NAME VERSION
has_tool() {
    [[ " $("$1" --version 2>/dev/null)" == *" $2" ]]
}

# compile_tool NAME VERSION [FLAG...]. The tools run for seconds, so optimizing them would take longer than it saves.
compile_tool() {
    CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0 cargo install --quiet --locked --debug --root "$target/tools/cargo" "$1@$2" "${@:3}"
}

with_cargo_deb() {
    local version=3.8.0
    # Without its default features, it compresses with the system's xz.
    has_tool cargo-deb $version || compile_tool cargo-deb $version --no-default-features
}

with_cargo_deny() {
    local version=0.19.0
    has_tool cargo-deny $version ||
        { command -v micromamba >/dev/null && micromamba create -qy -p "$target/tools/conda" -c conda-forge cargo-deny=$version; } ||
        compile_tool cargo-deny $version
}

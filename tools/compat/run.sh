#!/usr/bin/env bash
# Checks that programs written against each release work with this tree. Requires the git history.
# `cargo test` checks the released Rust APIs and data directories; see docs/development/COMPATIBILITY.md.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$root/target}" PYTHONDONTWRITEBYTECODE=1
recorded="$root/tests/fixtures/release"

echo "== released flags, settings and routes"
test_build --test tidy --test offline # builds combd and combctl
python3 "$root/tools/compat/interface.py" "$CARGO_TARGET_DIR/debug" --check "$recorded"/*/interface.txt

echo "== the library exports nothing new by accident"
test_build --test tidy --message-format json-render-diagnostics | python3 "$root/tools/compat/surface.py"

echo "== released names and signatures of the Python worker library"
with_python "$root/tools/sdk/python"
"$python" "$root/tools/compat/python_api.py" --check "$recorded"/*/worker_api.txt

crate_targets=(--test offline)
while read -r -u 3 version commit; do
    released="$scratch/$version"
    mkdir "$released"
    git -C "$root" archive "$commit" tools examples docs | tar -x -C "$released"

    echo "== the combctl of $version compiles against the current library"
    mapfile -t dependencies < <(sed -n '/^\[dependencies\]/,/^$/s/^\([a-z][a-z0-9_-]*\).*/\1/p' "$released/tools/combctl/Cargo.toml")
    with_crates "${dependencies[@]//-/_}"
    # It gets the current versions of third-party crates too, and jiff 1 has renamed this method of jiff 0.2.
    find "$released/tools/combctl" -name certificates.rs -exec sed -i 's/\.to_zoned(/.to_zoned_datetime(/' {} +
    CARGO_PKG_NAME=combctl CARGO_PKG_VERSION="$version" CARGO_PKG_DESCRIPTION=released \
        rustc --edition 2024 --emit metadata "${crates[@]}" --out-dir "$scratch" "$released/tools/combctl/src/main.rs"

    echo "== the examples of $version, with its client library, run against the current daemon"
    COMBD="$CARGO_TARGET_DIR/debug/combd" EXAMPLES_FROM="$released" "$root/examples/run.sh"
done 3<"$root/tools/compat/RELEASES"

#!/usr/bin/env bash
# Type-checks combd and combctl for aarch64 with the oldest supported Rust, and compiles their C dependencies.
# Needs aarch64-linux-gnu-gcc, and micromamba or rustup. With --fetch, it only downloads the toolchain and the crates.
. "$(dirname "${BASH_SOURCE[0]}")/tools.sh"

cd "$root"
triple=aarch64-unknown-linux-gnu
version="$(sed -n 's/^rust-version = "\(.*\)"/\1.0/p' Cargo.toml)"
if command -v micromamba >/dev/null; then
    conda_tool rust "$version" "rust-std-$triple=$version"
else
    rustup toolchain install "$version" --no-self-update --profile minimal --target $triple
    export RUSTUP_TOOLCHAIN="$version"
fi
rustc --version
[ "${1:-}" != --fetch ] || exec cargo fetch --quiet --locked --target $triple
CFLAGS=-O0 cargo check --locked -p comb -p combctl --target $triple --target-dir "$target/aarch64"

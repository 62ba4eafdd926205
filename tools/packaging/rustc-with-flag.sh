#!/bin/sh
# A compiler wrapper for build-combd.sh. Unlike RUSTFLAGS, it changes only the crates of the workspace.
exec "$@" "$COMB_RUSTC_FLAG"

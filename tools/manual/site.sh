#!/usr/bin/env bash
# Builds the manual into a searchable site in target/manual, checks its links, and prints its first page.
# Uses the mdBook on the PATH if it has the pinned version, and otherwise installs it in ~/.cache/comb/tools.
. "$(dirname "${BASH_SOURCE[0]}")/../packaging/tools.sh"

version=0.5.2
has_tool mdbook v$version || conda_tool mdbook $version || compile_tool mdbook $version
python3 -B "$root/tools/manual/book.py" "$target/manual"

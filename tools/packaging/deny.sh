#!/usr/bin/env bash
# Checks the licences, duplicate versions and sources of the dependencies against deny.toml.
# `deny.sh advisories` also checks the RustSec database, which needs access to GitHub.
. "$(dirname "${BASH_SOURCE[0]}")/tools.sh"

cd "$root"
with_cargo_deny
cargo-deny --locked --workspace check licenses bans sources "$@"

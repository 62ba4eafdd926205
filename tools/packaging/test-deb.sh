#!/usr/bin/env bash
# Unpacks a package into a temporary directory and tests it there; nothing is installed.
# Usage: test-deb.sh PACKAGE [PYTEST FLAG...]. Needs lintian, openssl, strace and systemd.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

package="$(realpath -e "${1:?usage: test-deb.sh PACKAGE}")"
shift
# These checks cover the files that are written by hand. All of lintian's checks take about five times as long.
lintian --allow-root --fail-on error --check-part debian/copyright,debian/changelog,scripts,systemd,conffiles,files/permissions "$package"
with_python "queen-mq==2.6.0" "pytest==8.4.2" "pytest-timeout==2.4.0"
with_crates queen_mq serde_json tokio
rustc --edition 2024 --deny warnings "${crates[@]}" --out-dir "$scratch" "$root/tools/packaging/tests/client.rs"
PACKAGE="$package" RUST_CLIENT="$scratch/client" \
    "$python" -B -m pytest -q --timeout=120 --tb=short -p no:cacheprovider "$root/tools/packaging/tests" "$@"

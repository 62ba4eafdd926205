#!/usr/bin/env bash
# Lints the console, checks that the embedded bundle matches its source, and runs the browser tests. Needs Node.js 20.
# COMB_BIN names a directory with combd and combctl; without it they are built. CHROMIUM names the browser.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

if ! command -v "${CHROMIUM:-chromium}" >/dev/null; then
    if [ "$(id -u)" != 0 ]; then
        echo "Chromium was not found; install it, or set CHROMIUM to its path" >&2
        exit 1
    fi
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends chromium fonts-dejavu-core
fi
if [ -z "${COMB_BIN:-}" ]; then
    # Builds both programs with the features of the test suites, so that nothing is compiled twice.
    cargo test --workspace --no-run --test tidy --test offline
fi
COMB_BIN="$(realpath "${COMB_BIN:-${CARGO_TARGET_DIR:-target}/debug}")"
export COMB_BIN

# The tests of a restore run a worker.
(cd tools/sdk/typescript && npm ci --silent && npm run --silent build)

cd tools/console
npm ci --ignore-scripts --no-audit --no-fund
npm run --silent lint
node build.js --check
npm test

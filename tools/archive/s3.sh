#!/usr/bin/env bash
# Tests the archive against SeaweedFS on the loopback. Arguments go to s3_check.py; without any, it runs a light load on a
# debug build. `--tiering` as the first argument runs s3_tiering.py instead.
# If `weed` is not on PATH, it is installed from conda-forge.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"
. "$root/tools/packaging/tools.sh"

command -v weed >/dev/null || conda_tool seaweedfs 4.18 || { echo "install SeaweedFS (weed) or micromamba" >&2 && exit 1; }

script=s3_check.py
if [ "${1:-}" = --tiering ]; then
    script=s3_tiering.py
    shift
fi
if [ $# -eq 0 ]; then
    test_build
    # CI does not assert on speed. The outage scenario checks that nothing is lost once the archive has caught up.
    set -- --bin "$target/debug" --rate 2000 --seconds 6 --window 30
fi
python3 -B "$root/tools/archive/$script" "$@"

#!/usr/bin/env bash
# Tests the alert rules, then checks all alert and dashboard queries against a Prometheus that scrapes a single node and the leader of a cluster.
# COMBD and COMBCTL name existing binaries. Without Prometheus on PATH, Debian's package is unpacked into a temporary directory.
. "$(dirname "${BASH_SOURCE[0]}")/../python-client/common.sh"

if ! command -v prometheus >/dev/null || ! command -v promtool >/dev/null; then
    apt-cache show prometheus >/dev/null 2>&1 || apt-get update -qq
    # Newer releases package promtool separately.
    (cd "$scratch" && apt-cache pkgnames prom | grep -Ex 'prometheus|promtool' | xargs apt-get download -qq)
    for package in "$scratch"/*.deb; do dpkg-deb --extract "$package" "$scratch/prometheus"; done
    PATH="$scratch/prometheus/usr/bin:$PATH"
fi

promtool check rules "$root/tools/monitoring/alerts.yml"
promtool test rules "$root/tools/monitoring/alerts_test.yml"

with_daemon --archive "$scratch/archive" --log-consumed-warning-bytes 1
with_cluster
python3 "$root/tools/monitoring/check_queries.py" "$url" "$leader_url" "$COMBCTL" "$(free_port)" "$scratch"

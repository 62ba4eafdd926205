# The steps of .ci/run, which sources this file and calls them in the root of a clone.
#
# Lanes run in parallel, and the steps of one lane in order. A step that starts a daemon, has a deadline or downloads
# belongs in `main`, `web` or `tools`. Steps that use the Node modules or the Python environment of tools/sdk belong in
# `web`, because they install them. The other lanes have the lowest priority, and compute while these wait.

# Tests that need a kernel feature fail in CI if it is missing.
export CI=true
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=0 CARGO_PROFILE_TEST_DEBUG=0
export CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=true
# The tests run on optimized libraries. The release build only checks its configuration, installation and packaging.
export CARGO_PROFILE_RELEASE_OPT_LEVEL=0
# Builds outside the clone do not read .cargo/config.toml, and would otherwise compile zstd and its dependents again.
HOST_CFLAGS="$(sed -n '/^HOST_CFLAGS/,/"""$/p' "$root/.cargo/config.toml" | grep -o -- '-D[A-Z0-9_]*' | paste -sd ' ')"
export HOST_CFLAGS

prepare() {
    local entry missing=()
    for entry in cc:build-essential curl:curl dpkg-shlibdeps:dpkg-dev ip:iproute2 java:default-jre-headless jq:jq \
        lintian:lintian mkfs.btrfs:btrfs-progs mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs mksquashfs:squashfs-tools nft:nftables npm:npm openssl:openssl \
        script:bsdutils strace:strace strip:binutils systemd-analyze:systemd valgrind:valgrind xz:xz-utils; do
        command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    done
    python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3-venv)
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || missing+=(postgresql)
    if [ -v 'selected[aarch64]' ] && ! command -v aarch64-linux-gnu-gcc >/dev/null; then
        missing+=(gcc-aarch64-linux-gnu libc6-dev-arm64-cross)
    fi
    if [ "${#missing[@]}" -gt 0 ]; then
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}"
    fi
    cargo fetch --quiet --locked --target "$(rustc --print host-tuple)" --target aarch64-unknown-linux-gnu
}

# Prints the first block of the README that is marked `sh $1`, so that CI runs what users are told to run.
readme() {
    awk -v mark="\`\`\`sh $1" '$0 == mark { inside = 1; next } inside && /^```/ { exit } inside' README.md | grep . ||
        { echo "README.md has no block marked \`sh $1\`" >&2; return 1; }
}

# Cargo locks the directory of a profile while it builds, so the lane `debug` works on a copy of the compiled dependencies.
use_copy_of_debug() {
    export CARGO_TARGET_DIR="$work/copy"
    after build
    if [[ ! -d "$work/copy" && -d "$target/debug/deps" ]]; then
        rm -rf "$work/partial"
        mkdir -p "$work/partial/debug/deps"
        flock "$target/debug/.cargo-lock" bash -ec 'cp -a "$0"/{.fingerprint,build} "$1"
            find "$0/deps" -name "lib*" ! -name "libcomb*" -exec cp -a -t "$1/deps" {} +' "$target/debug" "$work/partial/debug"
        mv "$work/partial" "$work/copy"
    fi
}

step format main "" "rustfmt"
step_format() { cargo fmt --all -- --check; }

step tables main "" "published figures match the recorded results"
step_tables() {
    python3 benches/tables.py --check
    python3 -m unittest discover --buffer benches
}

step python-lint tools "" "ruff and mypy"
step_python-lint() { tools/lint-python.sh; }

step javascript-lint tools "" "eslint and tsc on the benchmarks' JavaScript"
step_javascript-lint() { cd benches/compare/workers && npm ci --silent && npm run --silent lint; }

step crates tools "" "licences, advisories and source archives"
step_crates() {
    tools/packaging/deny.sh
    tools/packaging/test-cargo.sh
}

step toolchain main "" "install the oldest supported Rust, with the aarch64 target"
step_toolchain() { tools/packaging/check-aarch64.sh --fetch; }

step build main "" "compile the tests and their programs"
step_build() { cargo test --locked --workspace --no-run; }

step release release "" "compile combd with the release profile"
step_release() {
    cargo build --locked --release --bin combd
    install -D -t "$work/bin" "$target/release/combd"
    du -h "$work/bin/combd"
}

step install release release "the manual's install command; the tools reuse the daemon's build"
step_install() {
    cargo build --locked --release -p combctl 2>&1 | tee "$scratch/combctl.log"
    if grep 'Compiling comb-' "$scratch/combctl.log"; then
        echo "a library was compiled again; select the features that combctl needs in that crate's Cargo.toml too" >&2
        return 1
    fi
    # `cargo install --git` reuses this build without comparing the sources.
    tools/packaging/test-install.sh "$scratch/installed"
    install -D -t "$work/bin" "$scratch/installed/bin/combctl"
}

step aarch64 release toolchain "type-check combd and combctl for aarch64 with the oldest supported Rust"
step_aarch64() { tools/packaging/check-aarch64.sh; }

step clippy debug "" "clippy"
step_clippy() {
    use_copy_of_debug
    cargo clippy --workspace --all-targets ${keep_going:+--keep-going} -- -D warnings
}

step rustdoc debug "" "the links in the documentation of comb-storage"
step_rustdoc() {
    use_copy_of_debug
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps -p comb-storage
}

step last-release debug "" "compile the programs of the last release"
last_release() { awk 'END { print $1 }' tools/compat/RELEASES; }
step_last-release() {
    use_copy_of_debug
    local directory="$work/$(last_release)"
    [[ -x "$directory/debug/combd" && -x "$directory/debug/combctl" ]] ||
        tools/compat/build_release.sh "$directory"
}

step simulation debug build "longer seed ranges of the simulators"
step_simulation() {
    # With fewer seeds, the tests do not check what their histories reach.
    COMBSIM_SEEDS=1000 COMBSIM_CLUSTER_SEEDS=100 COMBSIM_PAGING_SEEDS=100 \
        cargo test --workspace --test sim -- short::histories_keep_every_rule cluster::random_histories paging::
    COMB_EVIDENCE_SEEDS=0..100 cargo test --workspace --lib -- evidence::tests::no_history
}

step equivalence debug build "a broker in memory against one on disk"
step_equivalence() { "$target/debug/combsim" equivalence --seeds 0..300; }

step test main build "the README's test command"
step_test() {
    local command
    command="$(readme test)"
    bash -c "$command ${keep_going:+--no-fail-fast}"
}

step faults main build "failing disks and small containers"
step_faults() { cargo test --workspace --test faults -- --ignored --test-threads 2; }

step failover main build "failovers in a cluster of real processes"
step_failover() { "$target/debug/combfault"; }

step clients main build "the published clients' own tests"
step_clients() {
    tools/python-client/suite.sh
    tools/rust-client-suite
}

step followers main build "the published clients' own tests against a follower"
step_followers() {
    tools/python-client/suite.sh --follower
    tools/rust-client-suite --follower
}

step instructions main build "instructions per request, against the recorded counts"
step_instructions() { benches/run.py instructions --check "$target/debug/combd"; }

step openapi web build "conformance to the OpenAPI document"
step_openapi() { tools/conformance/run.sh; }

step generated-client web build "a client generated from the OpenAPI document pushes, pops and acks"
step_generated-client() { tools/conformance/generated_client.sh; }

step console web build "the web console in Chromium"
step_console() { tools/console/check.sh; }

step examples web build "the examples"
step_examples() {
    examples/run.sh
    "$target/debug/examples/embedded"
}

step manual web build "the generated reference, the links of the site, and the commands in the guides"
step_manual() {
    tools/manual/reference.py --bin "$target/debug" --check
    tools/manual/site.sh
    tools/manual/run.py --bin "$target/debug"
}

step released web build "the programs in the last release's README, manual and examples"
step_released() {
    python3 -B -m unittest discover tools/compat
    tools/compat/programs.sh
}

step workers-install web build "installation of the worker libraries, and their examples"
step_workers-install() { tools/sdk/install-test.sh; }

step upgrade web "build last-release" "a rolling upgrade of a cluster and of shards from the last release"
step_upgrade() { tools/compat/upgrade.sh "$work/$(last_release)/debug"; }

step deb tools "build release install" "the Debian package"
step_deb() {
    local package
    after test
    # The build of the tests exists already, and is enough to test the package.
    install -t "$work/bin" "$target/debug/combload"
    package="$(tools/packaging/build-deb.sh --bin "$work/bin" --fast)"
    du -h "$package"
    tools/packaging/test-deb.sh "$package"
}

step s3 tools build "the archive on an S3 server"
step_s3() { tools/archive/s3.sh; }

step monitoring tools build "alerts and dashboard"
step_monitoring() { tools/monitoring/check.sh; }

step training tools build "the loads for profile-guided optimization, at a small scale"
step_training() { benches/run.py training --bin "$target/debug" --scale 0.1; }

step power tools build "power cuts under load"
step_power() { cargo test --workspace --test sim power:: -- --ignored --test-threads 2; }

step prompt tools build "combctl's confirmation prompt in a terminal"
step_prompt() { cargo test --workspace --test offline a_prompt_ -- --ignored; }

step python tools build "Comb's tests with the published Python client"
step_python() { tools/python-client/run.sh; }

step workers main build "the worker libraries, on the oldest and the newest supported Python and Node"
step_workers() {
    # It uses both cores, and has short deadlines.
    after_lanes web tools
    tools/sdk/test.sh --versions -n 6
}

step run main release "the README's run command: start, push, pop and SIGTERM"
step_run() {
    local url="http://127.0.0.1:${COMB_PORT:-6632}" command pushed popped deadline
    # That step also writes release/combd.
    after install
    if curl --silent --output /dev/null "$url/health/live"; then
        echo "another process listens on $url; stop it, or set COMB_PORT for this step" >&2
        return 1
    fi
    command="$(readme run)"
    bash -c "exec $command" &
    daemon=$! deadline=$((SECONDS + 900))
    trap 'kill "$daemon"' EXIT
    until curl --silent --fail --output /dev/null "$url/health"; do
        kill -0 "$daemon"
        [ "$SECONDS" -lt "$deadline" ] || { echo "combd did not become ready" >&2; return 1; }
        sleep 0.2
    done
    pushed="$(curl --silent --fail "$url/api/v1/push" --data '{"items":[{"queue":"ci","payload":{"hello":"world"},"transactionId":"ci-1"}]}')"
    echo "$pushed"
    [[ "$pushed" == *'"status":"queued"'* ]]
    popped="$(curl --silent --fail "$url/api/v1/pop/queue/ci?batch=1")"
    echo "$popped"
    [[ "$popped" == *'"data":{"hello":"world"}'* && "$popped" == *'"transactionId":"ci-1"'* ]]
    trap - EXIT
    kill -TERM "$daemon"
    wait "$daemon"
}

# shellcheck shell=bash
# Runs the scenario $1 with the functions below. run.py supplies an empty $HOME, the blocks of $PAGE, and free $PORTS.
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
trap 'tail -n 30 "$HOME/output" >&2; stop' EXIT
touch output outcomes

read -ra ports <<<"$PORTS"
export COMB_PORT="${ports[0]}" COMB_URL="http://127.0.0.1:${ports[0]}" COMB_LOG_FILTER=error
export COMB_LOG_SEGMENT_BYTES=1MiB COMB_LOG_CURSOR_FILE_BYTES=256KiB
mkdir -p var/lib/comb etc/comb backup

# replace TEXT WITH: applies to the page's commands from now on, before earlier replacements.
replacements=()
replace() { replacements=("$1" "$2" "${replacements[@]}"); }
replace :6632 ":$COMB_PORT"
for port in 6640 6641; do replace "$port" "$COMB_PORT"; done
for path in /var/lib/comb /etc/comb /backup/; do replace "$path" "$HOME$path"; done
# A busy test machine needs longer than a reader should wait.
replace "--wait 10s" "--wait 1m"
replace s3://backups "$HOME/bucket"

adapted() {
    local text="$1" index
    for ((index = 0; index < ${#replacements[@]}; index += 2)); do
        text="${text//"${replacements[index]}"/"${replacements[index + 1]}"}"
    done
    printf '%s\n' "$text"
}

record() { printf '%s\t%s\n' "$1" "$2" >>"$HOME/outcomes"; }

# run COMMANDS: runs them in this shell, and keeps their output for `expect`.
run() {
    printf '$ %s\n' "$1"
    rm "$HOME/output"
    eval "$(adapted "$1")" >"$HOME/output"
}

# block ANCHOR [N]: runs the Nth shell block of a section. Its output must end as the page shows, if it shows any.
block() {
    local name="$1.${2:-1}" commands
    local shown="$HOME/blocks/$name.output"
    commands="$(cat "$HOME/blocks/$name.sh")"
    run "$commands"
    [ ! -f "$shown" ] || tail -n "$(wc -l <"$shown")" "$HOME/output" | diff "$shown" -
    record "$name.sh" ran
}

# inline COMMAND: runs a command that the page quotes in its text.
inline() {
    grep -qF "\`$1\`" "$PAGE" || { echo "the page no longer quotes: $1" >&2; exit 1; }
    run "$1"
    record "$1" ran
}

# omit ANCHOR N REASON
omit() {
    test -f "$HOME/blocks/$1.$2.sh"
    record "$1.$2.sh" "$3"
}

expect() { grep -qE -- "$1" "$HOME/output" || { echo "the output lacks: $1" >&2; exit 1; }; }

# holds QUEUE PAYLOADS [OPTION...]: checks a queue's payloads, separated by spaces.
holds() { combctl peek "$1" --raw "${@:3}" | paste -sd ' ' | diff <(echo "$2") -; }

# settle QUEUE GROUP STATUS: pops one message and acknowledges it.
settle() {
    curl -fsS "$COMB_URL/api/v1/pop/queue/$1?consumerGroup=$2&subscriptionMode=all&batch=1" |
        jq --arg status "$3" '.messages[0] | {consumerGroup, transactionId, partitionId, leaseId, $status}' |
        curl -fsS "$COMB_URL/api/v1/ack" -d @- | jq -e '.[0].success'
}

ready() { combctl status --wait 1m >/dev/null; }

start() {
    combd "$@" &
    ready
}

# Stops all background processes of the scenario.
stop() {
    local job
    for job in $(jobs -p); do kill "$job" 2>/dev/null || true; done
    wait
}

# Stand-ins for the service manager. The unit runs on $host, with the configuration in $HOME/etc/comb.
host=0
declare -A services
sudo() {
    [ "$1" != -u ] || shift 2
    "$@"
}
systemctl() {
    [[ "$*" =~ ^(start|stop|restart)\ comb$ ]]
    if [ "$1" != start ]; then
        kill "${services[$host]}"
        wait "${services[$host]}"
    fi
    [ "$1" != stop ] || return 0
    combd --config "$HOME/etc/comb/comb.toml" --port "${ports[host]}" &
    services[$host]=$!
    until (: <>"/dev/tcp/127.0.0.1/${ports[host]}") 2>/dev/null; do
        kill -0 "$!"
        sleep 0.1
    done
}

# shellcheck source=/dev/null
. "$1"

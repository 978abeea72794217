#!/bin/sh
# shellcheck disable=SC3028,SC3045 # BusyBox's shell has HOSTNAME and these options of ulimit
# The program of all containers. The name under which it is called selects a function.
#
# The test asks through HTTP, so the answers come from a child of the main process, with its user and its limits.
# Each line of an answer is KIND|ITEM|VALUE. The state is in /dev/shm, which is always writable, and empty at a start.

# Prints the hundredths of a second since the machine has booted. All hosts share this clock.
now() { read -r seconds _ </proc/uptime; echo "${seconds%.*}${seconds#*.}"; }

# Prints the service that answers under a name.
ask() { wget -qO- "http://$1/cgi-bin/identify" 2>/dev/null || echo nobody; }

describe_process() {
    env | grep -v ^HOSTNAME= | sed 's/=/|/; s/^/variable|/'
    echo "variable|HOSTNAME is the host name|$([ "$HOSTNAME" = "$(hostname)" ] && echo yes)"
    echo "process|arguments|$(printf '<%s>' "$@")"
    echo "process|user|$(id -u):$(id -g) in $(id -G | xargs -n 1 | sort -u | xargs)"
    echo "process|umask|$(umask)"
    echo "process|has PID 1|$(($$ == 1))"
    grep -E '^(CapEff|CapBnd|NoNewPrivs)' /proc/$$/status | sed 's/:\t/|/; s/^/process|/'
    echo "process|limit of message queues|$(ulimit -Sq) $(ulimit -Hq)"
    echo "process|somaxconn|$(cat /proc/sys/net/core/somaxconn)"
    echo "process|blocks of /dev/shm|$(stat -fc %b /dev/shm)"
    echo "process|extra host|$(awk '/legacy/ { print $1 }' /etc/hosts)"
    echo "process|program of the host|$(grep -q host.docker.internal /etc/hosts && nc -w 5 host.docker.internal 9900 </dev/null)"
    echo "process|fixed address|$(ip -o address | grep -o '10\.99\.[0-9]*\.20[0-9]/')"
    echo "process|chosen host name|$(hostname | grep -e -host)"
    echo "process|host name is an own address|$(ip -o address | grep -cF " $(hostname -i | cut -d ' ' -f 1)/")"
}

serve() {
    for signal in TERM INT QUIT USR1; do
        # shellcheck disable=SC2064 # each trap must keep its own signal
        trap "echo $signal >/dev/shm/signal; exit 0" $signal
    done
    : >/dev/shm/signal
    {
        # Many programs try their database only once.
        for name in $NEEDS; do echo "order of starting|first answer of $name|$(ask "$name")"; done
        describe_process "$@"
    } >/dev/shm/facts

    # A slow start shows whether the other services wait. No result depends on its length.
    sleep "${DELAY:-0}"
    echo "$(cut -d ' ' -f 22 /proc/1/stat) $(now) $(hostname)" >/dev/shm/starting
    # The test itself asks through the loopback interface.
    [ -z "$LISTENS_ON_HOST_NAME" ] || httpd -h /probe -p 127.0.0.1:80
    httpd -h /probe -p "${LISTENS_ON_HOST_NAME:+$(hostname -i):}80" && mv /dev/shm/starting /dev/shm/ready
    sleep 86400 &
    wait
}

migrate() {
    sleep 1
    echo migrated 2>/dev/null >/mnt/uploads/schema
    echo "ended at $(now)"
}

identify() { echo "$SERVICE"; }

# Leaves a file in each mount. The query is the name of the file.
write() {
    for path in /mnt/* /tmp; do
        result=yes
        if [ -d "$path" ]; then
            # The other directories are part of the container, like /tmp.
            [ "$path" = /tmp ] || grep -q " $path " /proc/mounts || continue
            echo "$SERVICE" >"$path/$QUERY_STRING" || result=no
        else
            true >>"$path" || result=no
        fi
        echo "write access|$path|$result"
    done
}

look() {
    cat /dev/shm/facts
    yesterday=$(($(date +%s) - 86400))
    find /mnt/* /run/secrets/* -exec stat -c '%n %u:%g %a %Y' {} + | while read -r path owner mode time; do
        content=
        if [ -f "$path" ]; then
            content=unreadable
            read -r content <"$path"
            echo "file time|$path|is recent: $((time > yesterday))"
        fi
        echo "file|$path|exists: $content"
        echo "owner and mode|$path|$owner $mode"
    done
    for path in /tmp/*; do
        [ -e "$path" ] && echo "file outside of volumes|$path|kept"
    done
}

# Connects to the names in the query, which commas separate.
connect() {
    IFS=,
    for name in $QUERY_STRING; do echo "name|$name|$(ask "$name")" & done
    wait
}

if [ -n "$REQUEST_METHOD" ]; then
    exec 2>/dev/null
    printf 'Content-Type: text/plain\r\n\r\n'
fi
"${0##*/}" "$@"

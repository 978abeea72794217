# shellcheck shell=sh
# Creates the hosts of the try-… scripts and of scripts/guests/zfs. It needs root. Tests in Rust use `TestCluster`.
#
#   . scripts/hosts.sh
#   use_network skep-example 10.89.0
#   trap remove_hosts EXIT
#   create_switch
#   add_host first 1
#   on_switch ping 10.89.0.1
#
# The switch and each host are network namespaces, so no packet reaches the network of this machine.

# use_network NAME SUBNET: selects the network for all other functions. SUBNET is the first three bytes of its addresses.
use_network() {
    network=$1
    subnet=$2
}

# Creates the switch, which has the bridge `lan` with the address SUBNET.254. First removes what a killed run has left.
create_switch() {
    remove_hosts
    ip netns add "$network"
    ip -n "$network" link set lo up
    ip -n "$network" link add lan up type bridge
    ip -n "$network" address add "$subnet.254/24" dev lan
}

# add_host NAME NUMBER: creates a host with the address SUBNET.NUMBER. Its default route leads to the switch.
add_host() {
    ip netns add "$network.$1"
    ip -n "$network" link add "$1" up master lan type veth peer name eth0 netns "$network.$1"
    ip -n "$network.$1" link set lo up
    ip -n "$network.$1" link set eth0 up
    ip -n "$network.$1" address add "$subnet.$2/24" dev eth0
    ip -n "$network.$1" route add default via "$subnet.254"
}

# add_tap NAME: creates a port for a virtual machine. QEMU must run on the switch to open it.
add_tap() {
    ip -n "$network" tuntap add "$1" mode tap
    ip -n "$network" link set "$1" master lan up
}

# on_switch COMMAND…: runs a command in the network namespace of the switch, from where it reaches all hosts.
on_switch() { nsenter "--net=/run/netns/$network" "$@"; }

# spawn_on_host NAME COMMAND…: starts a daemon in the background, with its own mounts and host name. Its PID is in $!.
spawn_on_host() {
    nsenter "--net=/run/netns/$network.$1" unshare --mount --uts sh -ec 'hostname "$0"; exec "$@"' "$@" </dev/null &
}

# boot_host NAME SCRIPT ARGUMENT…: gives a host its own processes, mounts and host name, and runs a script of bash there.
# Then it prints the PID of the host's first process, which stays to reap orphans, as init does.
boot_host() (
    name=$1 script=$2
    shift 2
    {
        nsenter "--net=/run/netns/$network.$name" unshare --mount --uts --ipc --pid --fork bash -ec '
            # Until the next line, /proc has the PIDs of this machine.
            read -r first_pid _ </proc/self/stat
            mount -t proc proc /proc
            hostname "$0"
            { '"$script"'
            } >&2
            echo "$first_pid"
            while :; do sleep 1000 & wait; done
        ' "$name" "$@" </dev/null &
    } | grep --max-count 1 .
)

# Kills the processes of the hosts and of the switch, and deletes their namespaces.
remove_hosts() (
    for path in "/run/netns/$network".* "/run/netns/$network"; do
        [ -e "$path" ] || continue
        # A daemon may start another process between the search and the signal, so search again.
        for _ in $(seq 100); do
            pids=$(ip netns pids "${path##*/}")
            [ -n "$pids" ] || break
            echo "$pids" | xargs kill -KILL 2>/dev/null || true
            sleep 0.1
        done
        ip netns delete "${path##*/}"
    done
)

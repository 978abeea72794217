# shellcheck shell=sh
# Installs the binary with the SHA-256 $1, and restarts the daemon. Can be repeated.
# $2, $3 and $4 are the paths of the installed, the staged and the previous binary.
digest=$1 installed=$2 staged=$3 previous=$4
# The new daemon must not inherit the key.
key=${SKEP_UNLOCK_KEY:-}
unset SKEP_UNLOCK_KEY
# A lost SSH connection must not keep the node from returning to its previous binary.
trap : HUP PIPE

digest_of() { sha256sum 2>/dev/null <"$1" | cut -d' ' -f1; }

new=
for file in "$previous" "$staged" "$installed"; do
    [ "$(digest_of "$file")" != "$digest" ] || new=$file
done
if [ -z "$new" ]; then
    echo "the host does not have the new binary: run 'skep upgrade' again" >&2
    exit 1
fi

# systemd would wait forever for a daemon that hangs while it starts.
has_timed_out=false
starts() {
    timeout 180 "$new" setup >/dev/null && return
    [ $? = 124 ] || return 1
    has_timed_out=true
    echo "The new daemon has not started within 3 minutes." >&2
    false
}

unlock() {
    if [ -n "$key" ] && "$installed" --context default info | grep -q 'Swarm: locked'; then
        printf '%s\n' "$key" | "$installed" --context default swarm unlock
    fi
}

# A connection breaks if the daemon crashes, even if systemd restarts it before the leader notices.
keeps_running() {
    timeout 10 "$installed" --context default events >/dev/null
    [ $? = 124 ] || { echo "The new daemon has not kept running." >&2; false; }
}

# A daemon also runs if it cannot read the state of its cluster, or if the managers refuse it.
is_in_cluster() {
    state=$(timeout 30 "$installed" --context default info --format '{{.Swarm.LocalNodeState}}: {{.Swarm.Error}}')
    [ "${state%%:*}" = active ] || { echo "The new daemon has not returned to its cluster (${state:-no answer})." >&2; false; }
}

# Without a session, the node could not even get the order to roll back.
reaches_leader() {
    for _ in $(seq 60); do
        swarm=$(timeout 30 "$installed" --context default info --format '{{json .Swarm}}') || break
        case $swarm in *'"IsConnecting":true'*) sleep 1 ;; *) return 0 ;; esac
    done
    echo "The new daemon has not reached the leader." >&2
    false
}

# A binary that fails must not become the one to which a rollback returns.
kept=$previous.kept
rm -f "$kept"
[ ! -e "$previous" ] || ln "$previous" "$kept"

return_to() {
    "$1" setup --force >/dev/null 2>&1 || return
    echo "The node runs its previous binary again." >&2
    mv -f "$kept" "$previous" 2>/dev/null || [ -e "$kept" ] || rm -f "$previous"
}

code=0
if ! { starts && unlock && keeps_running && is_in_cluster && reaches_leader; }; then
    code=1
    # The previous binary is only the one that has run until now if this attempt has replaced it.
    if [ "$new" != "$installed" ] && [ "$(digest_of "$installed")" = "$digest" ]; then
        return_to "$previous"
    elif [ "$new" != "$installed" ] && $has_timed_out; then
        # `setup` may have been on its own way back.
        return_to "$installed"
    fi
    unlock
fi
rm -f "$staged" "$kept"
exit $code

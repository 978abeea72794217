# Installs the binary with the SHA-256 $1, and restarts the daemon. Can be repeated.
# $2, $3 and $4 are the paths of the installed, the staged and the previous binary.
digest=$1 installed=$2 staged=$3 previous=$4
# The new daemon must not inherit the key.
key=${SKEP_UNLOCK_KEY:-}
unset SKEP_UNLOCK_KEY

digest_of() { sha256sum 2>/dev/null <"$1" | cut -d' ' -f1; }

new=
for file in "$previous" "$staged" "$installed"; do
    [ "$(digest_of "$file")" != "$digest" ] || new=$file
done
if [ -z "$new" ]; then
    echo "the host does not have the new binary: run 'skep upgrade' again" >&2
    exit 1
fi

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

# A binary that fails must not become the one to which a rollback returns.
kept=$previous.kept
rm -f "$kept"
[ ! -e "$previous" ] || ln "$previous" "$kept"

code=0
if ! { "$new" setup >/dev/null && unlock && keeps_running; }; then
    code=1
    # The previous binary is only the one that has run until now if this attempt has replaced it.
    if [ "$new" != "$installed" ] && [ "$(digest_of "$installed")" = "$digest" ]; then
        if "$previous" setup --force >/dev/null 2>&1 && unlock; then
            echo "The node runs its previous binary again." >&2
            mv -f "$kept" "$previous" 2>/dev/null || rm -f "$previous"
        fi
    fi
fi
rm -f "$staged" "$kept"
exit $code

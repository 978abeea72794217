#!/bin/sh
# A DNS script for `skep dns connect command`, with kdig and knsupdate from the package knot-dnsutils.
# The key must be allowed to update and to transfer the zones. Change these four lines:
server=192.0.2.53
port=53
key=hmac-sha256:skep:SECRET
zones="example.com"

set -eu
command=$1

case $command in
    zones)
        printf '%s\n' $zones
        ;;
    get)
        zone=$2 name=$3 type=$4
        # Transfer the zone, because the answer to a query may come from a wildcard. A failure must end the script:
        # no output would mean that the name has no records. All users can read arguments, so the key is not one.
        records=$(echo "$key" | kdig "@$server" -p "$port" -k /dev/stdin +noall +answer +noidn -t AXFR -q "$zone")
        printf '%s\n' "$records" | awk -v name="$name." -v type="$type" '
            tolower($1) == name && $4 == type { sub(/^[^\t]*\t[^\t]*\t[^\t]*\t[^\t]*\t/, ""); print }'
        ;;
    set)
        zone=$2 name=$3 type=$4 ttl=$5
        shift 5
        {
            echo "server $server $port"
            echo "key ${key%:*} ${key##*:}"
            echo "zone $zone."
            echo "update delete $name. $type"
            for value in "$@"; do
                case $type in
                    CNAME) value=$value. ;;
                    TXT) value=\"$(printf '%s' "$value" | sed 's/["\\]/\\&/g')\" ;;
                esac
                printf '%s\n' "update add $name. $ttl $type $value"
            done
            echo send
        } | knsupdate -v >&2
        ;;
    *)
        echo "unknown command $command" >&2
        exit 2
        ;;
esac

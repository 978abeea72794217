#!/bin/sh
# The program of the containers in lives.rs. Under the name "report", it answers the requests of the test.

if [ "${0##*/}" = report ]; then
    printf 'Content-Type: text/plain\r\n\r\n'
    case $QUERY_STRING in
        ping) ;;
        sicken) touch /dev/shm/sick ;;
        heal) rm -f /dev/shm/sick ;;
        mark=*) echo "${QUERY_STRING#mark=}" | tee -a /marks >>/data/marks ;;
        *)
            echo "runs $(wc -l </runs), marks $(xargs </marks), in /data $(xargs </data/marks), version $VERSION, reaches"
            for name in a b c; do
                if timeout 3 wget -qO /dev/null "http://$name/serve" 2>/dev/null; then echo "$name"; fi
            done
            ;;
    esac
    exit
fi

mkdir -p /data
touch /marks /data/marks
echo run >>/runs
trap exit TERM
httpd -f -p 80 -h /life &
wait

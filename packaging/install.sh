#!/bin/sh
# Installs Skep on this host, or updates it:
#
#   curl -fsSL https://github.com/skep/skep/releases/latest/download/install.sh | sh
#
# Options follow "sh -s --":
#   --from SOURCE    directory, or URL of a directory, with the release's files
#   --uninstall      removes Skep, and asks before it deletes data
# All other options are passed to "skep setup", for example --as-docker.
set -eu

URL=https://github.com/skep/skep/releases/latest/download
# The public key for verifying the release signature. scripts/dist fills it in.
PUBLIC_KEY=''

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# fetch FILE: copies a file of the release to the current directory.
fetch() {
    case $from in
        http://* | https://*)
            if command -v curl >/dev/null; then
                curl --fail --silent --show-error --location --output "$1" "$from/$1"
            elif command -v wget >/dev/null; then
                wget --quiet --output-document "$1" "$from/$1"
            else
                fail "needs curl or wget"
            fi || fail "cannot download $from/$1"
            ;;
        *) cp "$from/$1" "$1" || fail "cannot copy $from/$1" ;;
    esac
}

verify() {
    if [ -n "$PUBLIC_KEY" ] && command -v openssl >/dev/null; then
        fetch SHA256SUMS.sig
        echo "$PUBLIC_KEY" >key.pem
        openssl pkeyutl -verify -rawin -pubin -inkey key.pem -in SHA256SUMS -sigfile SHA256SUMS.sig >/dev/null 2>&1 ||
            fail "the signature of SHA256SUMS is wrong: the download may have been changed"
    elif [ -n "$PUBLIC_KEY" ]; then
        echo "install.sh: warning: the signature is not checked, because openssl is not installed" >&2
    fi
    grep " $1\$" SHA256SUMS | sha256sum -c - >/dev/null 2>&1 ||
        fail "the checksum of $1 is wrong: try again"
}

uninstall() {
    command -v skep >/dev/null || fail "Skep is not installed"
    echo "This stops all containers on this host and removes Skep." >&2
    printf 'Also delete all images, volumes and keys? [y/N] ' >&2
    read -r answer </dev/tty || fail "cannot ask without a terminal: use 'skep uninstall --force --delete-program'"
    case $answer in
        [yY]*) $sudo skep uninstall --force --delete-program --delete-data ;;
        *) $sudo skep uninstall --force --delete-program ;;
    esac
}

# Everything is in a function, so that an incomplete download of this script does nothing.
main() {
    from=$URL
    sudo=
    if [ "$(id -u)" != 0 ]; then
        command -v sudo >/dev/null || fail "run this as root"
        sudo=sudo
    fi
    case ${1:-} in
        --uninstall)
            uninstall
            return
            ;;
        --from)
            from=${2:?needs a directory or URL}
            shift 2
            ;;
    esac
    [ "$(uname -s)" = Linux ] || fail "Skep needs Linux"
    case $from in
        http://* | https://*) ;;
        *) from=$(cd "$from" && pwd) ;;
    esac
    archive=skep-linux-$(uname -m).tar.gz
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    cd "$directory"
    fetch SHA256SUMS
    grep -q " $archive\$" SHA256SUMS || fail "there is no release for $(uname -m) processors"
    fetch "$archive"
    verify "$archive"
    tar -xzf "$archive"
    $sudo ./usr/bin/skep setup "$@"
}

main "$@"

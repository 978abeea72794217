#!/bin/sh
# Installs a release of Skep on this host, or updates it: sh install.sh [OPTIONS]
# On macOS, it installs the client.
#
#   --from SOURCE    directory, or URL of a directory, with the release's files
#   --uninstall      removes Skep, and asks before it deletes data
# All other options are passed to "skep setup", for example --as-docker.
set -eu

# scripts/dist fills these in: the address of the release's files, and the key that verifies their signature.
URL=''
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

# Fetches SHA256SUMS and verifies its signature.
fetch_checksums() {
    [ -n "$PUBLIC_KEY" ] || fail "this copy has no key to verify a release: use the install.sh of the release"
    case $(openssl version 2>/dev/null) in
        '' | 'OpenSSL '[01].* | LibreSSL*) fail "cannot verify the signature: install openssl, version 3 or later" ;;
    esac
    fetch SHA256SUMS
    fetch SHA256SUMS.sig
    printf '%s\n' '-----BEGIN PUBLIC KEY-----' "$PUBLIC_KEY" '-----END PUBLIC KEY-----' >key.pem
    openssl pkeyutl -verify -rawin -pubin -inkey key.pem -in SHA256SUMS -sigfile SHA256SUMS.sig >/dev/null 2>&1 ||
        fail "the signature of SHA256SUMS is wrong: the download may have been changed"
}

uninstall() {
    command -v skep >/dev/null || fail "Skep is not installed"
    if [ "$(uname -s)" = Darwin ]; then
        $sudo rm /usr/local/bin/skep
        return
    fi
    echo "This stops all containers on this host and removes Skep." >&2
    printf 'Also delete all images, volumes and keys? [y/N] ' >&2
    read -r answer </dev/tty || fail "cannot ask without a terminal: use 'skep uninstall --yes --delete-program'"
    case $answer in
        [yY]*) $sudo skep uninstall --yes --delete-program --discard-data ;;
        *) $sudo skep uninstall --yes --delete-program ;;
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
    # Moves the options for "skep setup" to the end, one by one, and takes the others out.
    left=$#
    while [ "$left" -gt 0 ]; do
        case $1 in
            --uninstall)
                uninstall
                return
                ;;
            --from)
                from=${2:?needs a directory or URL}
                shift
                left=$((left - 1))
                ;;
            *) set -- "$@" "$1" ;;
        esac
        shift
        left=$((left - 1))
    done
    case $(uname -s) in
        Linux) system=linux hash=sha256sum ;;
        Darwin) system=darwin hash='shasum -a 256' ;;
        *) fail "Skep needs Linux, and its client Linux or macOS" ;;
    esac
    case $from in
        http://* | https://*) ;;
        '') fail "this copy does not know where the release is: use --from DIRECTORY or --from URL" ;;
        *) from=$(cd "$from" && pwd) ;;
    esac
    archive=skep-$system-$(uname -m).tar.gz
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    cd "$directory"
    fetch_checksums
    checksum=$(grep " $archive\$" SHA256SUMS) || fail "there is no release for $(uname -m) CPUs"
    fetch "$archive"
    [ "$($hash "$archive")" = "$checksum" ] || fail "the checksum of $archive is wrong: try again"
    tar -xzf "$archive"
    if [ $system = darwin ]; then
        $sudo mkdir -p /usr/local/bin
        $sudo install -m 755 usr/bin/skep /usr/local/bin/skep
        echo "Installed the client as /usr/local/bin/skep. 'skep init root@HOST' creates a cluster on a server."
    else
        $sudo ./usr/bin/skep setup "$@"
    fi
}

main "$@"

# shellcheck shell=bash
# Runs at each of the two boots of the virtual machine that .ci/debian starts.
#
# Protects: the package installs on a bare Debian, never starts or restarts the node, and leaves its
# data. In the unit's sandbox, a node listens on port 443, reloads, and tells a crash from a power cut.
# After a reset, it waits for a volume that is mounted late.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND"; journalctl --unit weir --no-pager --lines 40' ERR

config=/etc/weir/weir.toml
sample=/etc/os-release
blob=https://localhost:443/cas/$(sha256sum $sample | cut -d ' ' -f 1)

await() {
    local deadline=$((SECONDS + 120))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out waiting for: $*" && return 1; }
        sleep 1
    done
}

unit_has() {
    [ "$(systemctl show weir --property "${1%%=*}")" = "$1" ]
}

# logged COUNT TEXT: succeeds if the node has logged the text that often since the boot.
logged() {
    journalctl --sync
    [ "$(journalctl --unit weir --boot | awk -v text="$2" 'index($0, text)' | wc -l)" = "$1" ]
}

request() {
    curl --fail --silent --show-error --cacert /ca.pem "$@"
}

check_blob() {
    await weir ready --quorum
    request "$blob" | cmp - $sample
}

first_boot() {
    echo '--- installing starts nothing'
    dpkg --install /weir.deb
    unit_has ActiveState=inactive
    unit_has UnitFileState=disabled
    [[ $(dpkg-deb --field /weir.deb Depends) == *'libc6 (>= '* ]]
    test -s /usr/share/man/man1/weir-status.1.gz
    grep -q '^======== tokio ' /usr/share/doc/weir/licenses

    echo '--- the node serves on port 443'
    printf '[listen]\nclient_extra = ["0.0.0.0:443"]\n[tls]\nnames = ["localhost"]\n' >>$config
    runuser -u weir -- weir init --config $config
    systemctl enable --now weir
    await weir ready --quorum
    local pid token
    pid=$(systemctl show weir --property MainPID --value)
    test "$(stat --format %U "/proc/$pid")" = weir
    weir client-config --print-ca >/ca.pem
    token=$(weir client-token create ci --may push)
    request --oauth2-bearer "$token" --upload-file $sample "$blob"

    echo '--- a reload and an upgrade keep the process'
    logged 0 'TLS files were read again'
    systemctl reload weir
    await logged 1 'TLS files were read again'
    dpkg --install /weir.deb
    unit_has "MainPID=$pid"

    echo '--- the node stops cleanly'
    systemctl stop weir
    unit_has Result=success
    systemctl start weir
    check_blob

    echo '--- a killed node restarts, and keeps its ref database'
    systemctl kill --signal KILL weir
    await unit_has NRestarts=1
    check_blob
    logged 0 'lost power'

    echo '--- the node starts after a reset of the machine, and notices it'
    # The next boot finds an empty directory in place of the volume. The node keeps its own mount.
    mv /var/lib/weir /volume
    touch /was-reset
    sync
    echo b >/proc/sysrq-trigger
}

second_boot() {
    await logged 1 'waiting for the volume'
    { weir ready 2>&1 || true; } | grep 'waiting for the volume'
    test -z "$(ls -A /var/lib/weir)"
    mount --bind /volume /var/lib/weir
    check_blob
    logged 1 'lost power'
    unit_has NRestarts=0

    echo '--- a purge stops the node, and leaves its data'
    dpkg --purge weir
    unit_has ActiveState=inactive
    test ! -L /etc/systemd/system/multi-user.target.wants/weir.service
    test ! -e /usr/bin/weir
    test ! -e $config
    test -s /var/lib/weir/node.json
    echo 'all checks passed'
}

if [ "$0" != /check ]; then
    echo 'this script resets the machine, so only .ci/debian may start it' >&2
    exit 2
elif [ -e /was-reset ]; then
    second_boot
else
    first_boot
fi

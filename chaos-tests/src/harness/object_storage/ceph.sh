#!/usr/bin/env bash
# Runs a Ceph cluster of one monitor, one OSD and one S3 gateway on loopback, with its data in the
# current directory. This process becomes the gateway, and the other daemons stay in its process group.
#
# Usage: ceph.sh UNPACKED_PACKAGES S3_ADDRESS MONITOR_ADDRESS ACCESS_KEY SECRET_KEY
set -euo pipefail

root=$1 s3=$2 monitor=$3 access_key=$4 secret_key=$5
plugins=$(echo "$root"/usr/lib/*/ceph)
libraries=${plugins%/ceph}
export PATH=$root/usr/bin:$PATH CEPH_CONF=$PWD/ceph.conf
export LD_LIBRARY_PATH=$plugins:$libraries:$root/usr/lib:$root/lib/${libraries##*/}

# The daemons inherit this lock, so a restart waits until the killed ones are gone.
exec 9>lock
flock 9

if [ ! -e ceph.conf ]; then
    cat >ceph.conf <<END
[global]
fsid = $(</proc/sys/kernel/random/uuid)
mon host = v2:$monitor
auth cluster required = none
auth service required = none
auth client required = none
keyring = /dev/null
ms bind msgr1 = false
ms mon client mode = crc
admin socket =
log file = $PWD/\$name.log
mon cluster log file = $PWD/cluster.log
run dir = $PWD
crash dir = $PWD
plugin dir = $plugins
erasure code dir = $plugins/erasure-code
osd class dir = $libraries/rados-classes
osd pool default size = 1
osd pool default pg num = 1
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
[mon]
mon data = $PWD/data/monitor
mon data avail crit = 0
paxos propose interval = 0.1
[osd]
public addr = 127.0.0.1
cluster addr = 127.0.0.1
osd data = $PWD/data/osd
bluestore block size = 32G
[client]
rgw data = $PWD/data
rgw frontends = beast endpoint=$s3 tcp_nodelay=1
rgw thread pool size = 16
END
    ceph-mon --id a --mkfs
fi
ceph-mon --id a --foreground &

if [ ! -e data/osd ]; then
    mkdir data/osd
    uuid=$(</proc/sys/kernel/random/uuid)
    PYTHONPATH=$root/usr/lib/python3/dist-packages ceph osd new "$uuid"
    ceph-osd --id 0 --mkfs --osd-uuid "$uuid"
fi
ceph-osd --id 0 --foreground &

if [ ! -s user.json ]; then
    radosgw-admin user create --uid test --display-name test \
        --access-key "$access_key" --secret-key "$secret_key" >user.json
fi
exec radosgw --foreground

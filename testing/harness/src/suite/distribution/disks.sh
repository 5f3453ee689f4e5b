# Functions that run a cluster of `mooseng up` on the directories in /share/disks.tar.
export MOOSENG_DATA=/srv/disks
mkdir -p /srv
# Enough chunks that each server holds a data shard of one.
split --number=12 /share/source.tar part-

eventually() {
    for _ in $(seq 150); do "$@" && return; sleep 1; done
    "$@"
}

start() {
    rm -rf $MOOSENG_DATA
    [ ! -e /share/disks.tar ] || tar -xf /share/disks.tar -C /srv
    mooseng up --masters 1 --chunkservers 3 --mount /mnt/mooseng >up.log 2>&1 &
    up=$!
    eventually grep -q ^ready up.log
    eventually mooseng fsck
}

stop() {
    kill $up
    wait $up
    tar -cSf /share/disks.tar -C /srv disks
}

is_encoded() {
    mooseng file info --json "$1" | grep -q '"data_parts": *2'
}

# Writes inline, packed, replicated and erasure-coded files.
write() {
    mkdir /mnt/mooseng/$1 /mnt/mooseng/$1/coded
    mooseng class create coded-$1 --keep @2+1
    mooseng file class --set coded-$1 /mnt/mooseng/$1/coded
    mooseng config set encode_delay 1s
    cp -a source /share/source.tar /mnt/mooseng/$1
    cp part-* /mnt/mooseng/$1/coded
    mooseng sync /mnt/mooseng
    for part in part-*; do eventually is_encoded /mnt/mooseng/$1/coded/$part; done
    eventually mooseng file check /mnt/mooseng
}

# A reader must then decode with the parity that the other processor has computed.
lose_server() {
    kill "$(cat $MOOSENG_DATA/run/chunkserver-1.pid)"
}

check() {
    diff -r --no-dereference source /mnt/mooseng/$1/source
    cmp /share/source.tar /mnt/mooseng/$1/source.tar
    for part in part-*; do cmp $part /mnt/mooseng/$1/coded/$part; done
}
